// Minimal controller initialization with one I/O queue, for any NVMe-oF target.
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "connection.hpp"

namespace akv::loadgen {

struct TargetConfig {
  transport::Address address;
  std::string nqn;
  std::string host_nqn;
  std::uint32_t depth{1};  // commands outstanding
  transport::DigestPolicy digests{transport::DigestPolicy::off};
};

enum class CommandSet : std::uint8_t { block, key_value };

// Properties of the first usable namespace.
struct NamespaceInfo {
  CommandSet kind{CommandSet::block};
  std::uint32_t nsid{0};
  std::uint32_t block_bytes{0};   // block namespaces only
  std::uint64_t capacity{0};      // in bytes; block namespaces only
  std::uint64_t max_io_bytes{0};  // per command
  std::uint32_t in_capsule_bytes{0};
  std::string model;
};

class Target {
 public:
  // Throws LoadError.
  Target(Reactor& reactor, const TargetConfig& config);

  [[nodiscard]] const NamespaceInfo& info() const noexcept { return info_; }
  [[nodiscard]] Connection& queue() noexcept { return *queue_; }
  // Sends Keep Alive. Call every few seconds.
  void keep_alive();

 private:
  void connect(Connection& connection, std::uint16_t qid, std::uint16_t sqsize);
  void enable();
  void identify_controller();
  void find_namespace();
  [[nodiscard]] bool try_kv_namespace(std::uint32_t nsid);
  void use_block_namespace(std::uint32_t nsid);
  template <nvme::WireStruct T>
  [[nodiscard]] T identify(std::uint8_t cns, std::uint32_t nsid, std::uint8_t csi,
                           const std::string& operation);

  Connection admin_;
  std::unique_ptr<Connection> queue_;
  NamespaceInfo info_;
  const TargetConfig config_;
  std::uint32_t page_bytes_{4096};
  std::uint16_t cntlid_{0xFFFF};
  std::uint16_t mqes_{0};
  bool command_sets_{false};  // CAP.CSS reports I/O command sets
};

}  // namespace akv::loadgen
