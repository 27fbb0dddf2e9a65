// Controller initialization over Fabrics (NVMe Base 2.0, 3.5.2), as state machines that perform no I/O.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>

#include "card/card_set.hpp"
#include "nvme/connect.hpp"
#include "nvme/identify.hpp"
#include "nvme/registers.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

inline constexpr std::uint32_t kAdminDepth = 31;  // admin SQSIZE (0's based), the Fabrics minimum

// Identifiers of the host and of the subsystem that it expects.
struct Identity {
  std::string host_nqn;
  nvme::Uuid host_id{};
  std::string subsystem_nqn;
  std::string serial;
  std::optional<nvme::Uuid> namespace_uuid;
};

// Builds the Connect data. `cntlid` is kDynamicController for the admin queue.
[[nodiscard]] nvme::ConnectData make_connect_data(const Identity& identity, std::uint16_t cntlid);

// The caller's next action after a completion. wait_and_send means sending after kReadyPollInterval.
enum class NextStep : std::uint8_t { send, wait_and_send, done, failed };
inline constexpr std::chrono::milliseconds kReadyPollInterval{20};

class ControllerEnabler {
 public:
  enum class CommandSets : std::uint8_t {
    all,  // require CAP.CSS to report I/O command sets
    any,  // also accept an NVM-only controller
  };

  // Runs Connect, reads CAP, sets CC.EN and polls CSTS.RDY. A `keep_alive_ms` of 0 disables keep-alive.
  ControllerEnabler(const Identity& identity, std::uint32_t keep_alive_ms, CommandSets desired);
  ControllerEnabler(const ControllerEnabler&) = delete;
  ControllerEnabler& operator=(const ControllerEnabler&) = delete;

  // Returns the next command. This object owns its data buffer.
  [[nodiscard]] transport::Command command();
  // Processes that command's completion.
  [[nodiscard]] NextStep on_response(const transport::Response& response);

  [[nodiscard]] bool connected() const noexcept { return step_ != Step::connect; }
  // Valid after NextStep::done.
  [[nodiscard]] std::uint16_t cntlid() const noexcept { return cntlid_; }
  [[nodiscard]] const nvme::Cap& capabilities() const noexcept { return capabilities_; }
  // Valid after NextStep::failed.
  [[nodiscard]] CardFault failure() const noexcept { return failure_; }
  [[nodiscard]] const std::string& reason() const noexcept { return reason_; }

 private:
  enum class Step : std::uint8_t { connect, capabilities, enable, ready };

  NextStep on_error_status(nvme::Status status);
  NextStep on_connect(const nvme::Cqe& cqe);
  NextStep on_capabilities(const nvme::Cqe& cqe);
  NextStep on_ready(const nvme::Cqe& cqe);
  NextStep advance_to(Step step) noexcept;
  NextStep fail(CardFault fault, std::string reason);

  const std::string subsystem_nqn_;
  const std::uint32_t keep_alive_ms_;
  const CommandSets required_sets_;
  nvme::ConnectData connect_data_;
  const std::array<iovec, 1> vector_{iovec{&connect_data_, sizeof connect_data_}};
  Step step_{Step::connect};
  std::uint16_t cntlid_{0};
  nvme::Cap capabilities_{};
  CardFault failure_{CardFault::none};
  std::string reason_;
};

// Controller and namespace properties discovered during bring-up.
struct ControllerInfo {
  std::uint16_t cntlid{0};
  std::uint32_t nsid{0};
  std::uint32_t max_value_bytes{0};
  std::uint64_t capacity_bytes{0};  // NSZE of the KV namespace
  std::uint64_t used_bytes{0};      // NUSE
  std::uint32_t in_capsule_bytes{0};
  std::uint8_t max_sgl_descriptors{1};  // MSDBD
  std::uint32_t sgl_support{0};         // SGLS
  std::uint32_t queue_depth{0};         // maximum outstanding commands per I/O queue
  std::uint16_t queues{0};              // I/O queues allocated, at most the number requested
  std::uint16_t aborts{1};              // concurrent Abort commands allowed (ACL + 1)
};

// Enables a controller, verifies its serial number, selects the KV namespace and negotiates I/O queues. The
// caller alternates command() and on_response().
class BringUp {
 public:
  using Next = NextStep;

  BringUp(Identity identity, std::uint32_t keep_alive_ms, std::uint32_t queue_depth, std::uint16_t queues);
  BringUp(const BringUp&) = delete;
  BringUp& operator=(const BringUp&) = delete;

  // Skips the steps that a driver has already taken. Call it before command().
  void adopt(const transport::AttachedController& controller);
  // Returns the next command. This object owns its data buffer.
  [[nodiscard]] transport::Command command();
  // Processes that command's completion.
  [[nodiscard]] Next on_response(const transport::Response& response);

  [[nodiscard]] bool connected() const noexcept { return step_ != Step::start || enabler_.connected(); }
  [[nodiscard]] const ControllerInfo& info() const noexcept { return info_; }
  // Valid after Next::failed.
  [[nodiscard]] CardFault failure() const noexcept { return failure_; }
  [[nodiscard]] const std::string& reason() const noexcept { return reason_; }

 private:
  enum class Step : std::uint8_t {
    start,
    controller,
    namespaces,
    descriptors,
    kv_namespace,
    queues,
    async_events,
    done
  };

  Next on_enable_response(const transport::Response& response);
  void use_capabilities(const nvme::Cap& cap);
  Next on_controller();
  Next on_namespaces();
  Next on_descriptors();
  Next on_kv_namespace();
  Next on_queues(const nvme::Cqe& cqe);
  Next on_error_status(nvme::Status status);
  Next advance_to(Step step) noexcept;
  Next fail(CardFault fault, std::string reason);
  Next try_next_namespace();
  [[nodiscard]] bool returns_data() const noexcept;

  const Identity identity_;
  const std::uint32_t requested_depth_;
  const std::uint16_t requested_queues_;
  ControllerEnabler enabler_;
  Step step_{Step::start};
  bool adopted_{false};
  ControllerInfo info_;
  std::uint32_t page_bytes_{4096};
  std::uint64_t transfer_limit_{0};
  std::uint32_t events_{0};  // asynchronous events to enable (OAES bits)
  nvme::NamespaceList namespaces_{};
  std::size_t namespace_index_{0};
  CardFault failure_{CardFault::none};
  std::string reason_;
  std::string seen_uuids_;
  std::array<iovec, 1> vector_{};
  std::array<std::byte, nvme::kIdentifyBytes> buffer_{};
};

}  // namespace akv::card
