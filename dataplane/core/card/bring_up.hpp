// Controller initialization over Fabrics (NVMe Base 2.0, 3.5.2), as a state machine that performs no I/O.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <string>
#include <vector>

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
  std::string serial{};  // checked only for a card
  std::optional<nvme::Uuid> namespace_uuid{};
};

// Builds the Connect data. `cntlid` is kDynamicController for the admin queue.
[[nodiscard]] nvme::ConnectData make_connect_data(const Identity& identity, std::uint16_t cntlid);

// The caller's next action after a completion. wait_and_send means sending after kReadyPollInterval.
enum class NextStep : std::uint8_t { send, wait_and_send, done, failed };
inline constexpr std::chrono::milliseconds kReadyPollInterval{20};

struct BringUpConfig {
  enum class Target : std::uint8_t {
    card,           // must have the expected serial number and a usable KV namespace, which is selected
    any_subsystem,  // all of its active namespaces are identified, and none is selected
  };

  Target target{Target::card};
  std::uint32_t keep_alive_ms{0};  // 0 disables keep-alive
  std::uint32_t queue_depth{0};
  std::uint16_t queues{0};          // I/O queues to request; may be 0
  std::chrono::seconds max_age{0};  // see NvmeCardConfig
};

struct NamespaceInfo {
  std::uint32_t nsid{0};
  nvme::NamespaceIdentifiers identifiers{};
  // The following fields are set only for a KV namespace, and are 0 otherwise.
  std::uint64_t capacity_bytes{0};   // NSZE
  std::uint64_t used_bytes{0};       // NUSE
  std::uint32_t max_value_bytes{0};  // within the controller's transfer limit
  nvme::EvictionReport eviction{};   // valid only if its signature matches
  nvme::WearReport wear{};           // valid only if its signature matches
  nvme::AgeReport age{};             // valid only if it has a limit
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

// Limits of a controller and, for a card, of its selected namespace.
struct ControllerInfo {
  std::uint16_t cntlid{0};
  std::uint32_t nsid{0};
  std::uint32_t max_value_bytes{0};
  std::uint64_t capacity_bytes{0};      // NSZE of the KV namespace
  std::uint64_t used_bytes{0};          // NUSE
  std::uint64_t max_transfer_bytes{0};  // per command
  std::uint32_t in_capsule_bytes{0};
  std::uint8_t max_sgl_descriptors{1};  // MSDBD
  std::uint32_t sgl_support{0};         // SGLS
  std::uint32_t queue_depth{0};         // maximum outstanding commands per I/O queue
  std::uint16_t queues{0};              // I/O queues allocated, at most the number requested
  std::uint16_t aborts{1};              // concurrent Abort commands allowed (ACL + 1)
  std::optional<nvme::LocalOffer> local_offer{};
  nvme::AgeReport age{};
};

// Connects to a controller, enables it, identifies it and its namespaces, and negotiates I/O queues. The
// caller alternates command() and on_response().
class BringUp {
 public:
  BringUp(Identity identity, const BringUpConfig& config);
  BringUp(const BringUp&) = delete;
  BringUp& operator=(const BringUp&) = delete;

  // Skips the steps that a driver such as SPDK has already performed. Call before command().
  void adopt(const transport::AttachedController& controller);
  // Returns the next command. This object owns its data buffer.
  [[nodiscard]] transport::Command command();
  // Processes the completion of the command that command() last returned.
  [[nodiscard]] NextStep on_response(const transport::Response& response);

  // Valid after NextStep::done.
  [[nodiscard]] const ControllerInfo& info() const noexcept { return info_; }
  [[nodiscard]] const SubsystemInfo& subsystem() const noexcept { return subsystem_; }
  // Valid after NextStep::failed.
  [[nodiscard]] CardFault failure() const noexcept { return failure_; }
  [[nodiscard]] const std::string& reason() const noexcept { return reason_; }

 private:
  enum class Step : std::uint8_t {
    connect,
    capabilities,
    enable,
    ready,
    controller,
    release,
    namespaces,
    descriptors,
    kv_namespace,
    queues,
    async_events,
  };

  [[nodiscard]] transport::Command identify(nvme::Cns cns, std::uint32_t nsid = 0, std::uint8_t csi = 0);
  NextStep on_error_status(nvme::Status status);
  NextStep on_connect(const nvme::Cqe& cqe);
  NextStep on_capabilities(const nvme::Cqe& cqe);
  NextStep on_ready(const nvme::Cqe& cqe);
  NextStep on_controller();
  NextStep on_release();
  NextStep on_namespaces();
  NextStep on_descriptors();
  NextStep on_kv_namespace();
  NextStep on_queues(const nvme::Cqe& cqe);
  NextStep next_namespace();
  NextStep set_features();
  NextStep advance_to(Step step) noexcept;
  NextStep fail(CardFault fault, std::string reason);
  [[nodiscard]] bool is_card() const noexcept { return config_.target == BringUpConfig::Target::card; }
  [[nodiscard]] NamespaceInfo& current_namespace() { return subsystem_.namespaces[namespace_index_]; }

  const Identity identity_;
  const BringUpConfig config_;
  Step step_{Step::connect};
  bool adopted_{false};
  nvme::Cap capabilities_{};
  ControllerInfo info_;
  SubsystemInfo subsystem_;
  std::uint32_t events_{0};  // asynchronous events to enable (OAES bits)
  std::size_t namespace_index_{0};
  CardFault failure_{CardFault::none};
  std::string reason_;
  std::string seen_uuids_;
  nvme::ConnectData connect_data_;
  std::array<std::byte, nvme::kIdentifyBytes> buffer_{};
  std::array<iovec, 1> vector_{};
};

}  // namespace akv::card
