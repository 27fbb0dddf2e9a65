// One I/O queue to a block or key-value namespace of any NVMe-oF target.
#pragma once

#include <cstdint>
#include <memory>
#include <stdexcept>
#include <string>

#include "card/blocking_queue.hpp"

namespace akv::loadgen {

// The benchmark cannot run against this target.
struct LoadError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

struct TargetConfig {
  Address address;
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
  std::string model;
};

class Target {
 public:
  // Throws LoadError, card::Unreachable or card::Refused.
  Target(Reactor& reactor, const TargetConfig& config);

  [[nodiscard]] const NamespaceInfo& info() const noexcept { return info_; }
  [[nodiscard]] card::BlockingQueue& queue() noexcept { return *queue_; }
  // Sends Keep Alive. Call every few seconds.
  void keep_alive();

 private:
  void select_namespace(const card::SubsystemInfo& subsystem);
  void use_block_namespace(std::uint32_t nsid);

  card::BlockingQueue admin_;
  std::unique_ptr<card::BlockingQueue> queue_;
  NamespaceInfo info_;
};

}  // namespace akv::loadgen
