// One-shot identification of an NVMe-oF subsystem over a temporary admin connection.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <stdexcept>
#include <string>
#include <vector>

#include "card/bring_up.hpp"
#include "nvme/identify.hpp"
#include "transport/address.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

struct NamespaceInfo {
  std::uint32_t nsid{0};
  nvme::NamespaceIdentifiers identifiers;
  std::uint64_t capacity_bytes{0};  // NSZE and NUSE of a KV namespace; 0 for any other
  std::uint64_t used_bytes{0};
};

// Identify data of a subsystem. Non-printable bytes in strings are replaced with '?'.
struct SubsystemInfo {
  std::string serial;
  std::string model;
  std::string firmware;
  std::string nqn;
  bool multi_controller{false};  // CMIC bit 1
  std::vector<NamespaceInfo> namespaces;
};

struct IdentifyTarget {
  transport::Address address;
  std::string subsystem_nqn;
  std::string host_nqn;
  nvme::Uuid host_id{};
  std::string dhchap_secret{};  // DHHC-1 format; empty for none
};

// The connection failed, timed out or was lost.
struct Unreachable : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// The target rejected a command or returned an invalid response.
struct Refused : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Enables the controller and identifies it and its namespaces. A state machine that performs no I/O.
class IdentifySequence {
 public:
  using Next = NextStep;

  explicit IdentifySequence(const IdentifyTarget& target);
  IdentifySequence(const IdentifySequence&) = delete;
  IdentifySequence& operator=(const IdentifySequence&) = delete;

  // Returns the next command. This object owns its data buffer.
  [[nodiscard]] transport::Command command();
  // Processes that command's completion.
  [[nodiscard]] Next on_response(const transport::Response& response);

  [[nodiscard]] const SubsystemInfo& info() const noexcept { return info_; }
  [[nodiscard]] const std::string& reason() const noexcept { return reason_; }  // valid after Next::failed

 private:
  enum class Step : std::uint8_t { start, controller, namespaces, descriptors, kv_namespace };

  Next on_enable_response(const transport::Response& response);
  Next on_controller();
  Next on_namespaces();
  Next on_descriptors();
  Next on_kv_namespace();
  Next next_descriptors();
  Next fail(std::string reason);
  Next advance_to(Step step) noexcept;

  ControllerEnabler enabler_;
  Step step_{Step::start};
  std::size_t index_{0};  // namespace being identified
  SubsystemInfo info_;
  std::string reason_;
  std::array<iovec, 1> vector_{};
  std::array<std::byte, nvme::kIdentifyBytes> buffer_{};
};

// Blocks for at most `deadline`. Throws Unreachable or Refused.
[[nodiscard]] SubsystemInfo identify_subsystem(const IdentifyTarget& target,
                                               std::chrono::milliseconds deadline);

}  // namespace akv::card
