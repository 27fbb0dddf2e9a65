#include "card/bring_up.hpp"

#include <algorithm>
#include <limits>
#include <utility>

#include "nvme/identify.hpp"
#include "nvme/kv.hpp"
#include "nvme/rdma.hpp"
#include "nvme/status.hpp"
#include "nvme/uuid.hpp"

namespace akv::card {

nvme::ConnectData make_connect_data(const Identity& identity, std::uint16_t cntlid) {
  nvme::ConnectData data;
  data.hostid = identity.host_id;
  data.cntlid = cntlid;
  // Callers have already validated both lengths.
  [[maybe_unused]] const bool fits =
      nvme::set_nqn(data.subnqn, identity.subsystem_nqn) && nvme::set_nqn(data.hostnqn, identity.host_nqn);
  return data;
}

ControllerEnabler::ControllerEnabler(const Identity& identity, std::uint32_t keep_alive_ms,
                                     CommandSets desired)
    : subsystem_nqn_(identity.subsystem_nqn),
      keep_alive_ms_(keep_alive_ms),
      required_sets_(desired),
      connect_data_(make_connect_data(identity, nvme::kDynamicController)) {}

transport::Command ControllerEnabler::command() {
  transport::Command command;
  switch (step_) {
    case Step::connect:
      command.sqe = nvme::make_connect({.qid = 0, .sqsize = kAdminDepth, .kato_ms = keep_alive_ms_});
      command.direction = transport::Direction::host_to_controller;
      command.data = vector_;
      command.must_be_in_capsule = true;
      break;
    case Step::capabilities:
      command.sqe = nvme::make_property_get(nvme::Property::cap);
      break;
    case Step::enable:
      command.sqe = nvme::make_property_set(
          nvme::Property::cc,
          nvme::Cc::kEnable | nvme::Cc::kEntrySizes |
              (capabilities_.io_command_sets() ? nvme::Cc::kCssAllCommandSets : nvme::Cc::kCssNvm));
      break;
    case Step::ready:
      command.sqe = nvme::make_property_get(nvme::Property::csts);
      break;
  }
  return command;
}

NextStep ControllerEnabler::on_response(const transport::Response& response) {
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) return on_error_status(status);
  switch (step_) {
    case Step::connect:
      return on_connect(response.cqe);
    case Step::capabilities:
      return on_capabilities(response.cqe);
    case Step::enable:
      return advance_to(Step::ready);
    case Step::ready:
      break;
  }
  return on_ready(response.cqe);
}

NextStep ControllerEnabler::on_error_status(nvme::Status status) {
  const std::string description = nvme::describe_status(status);
  if (step_ == Step::connect) {
    return fail(CardFault::refused, "Connect to " + subsystem_nqn_ + " was refused: " + description);
  }
  return fail(CardFault::refused, "controller initialization failed: " + description);
}

NextStep ControllerEnabler::on_connect(const nvme::Cqe& cqe) {
  const auto result = nvme::parse_connect_result(cqe.dw0);
  if (result.authentication) {
    return fail(CardFault::auth_failed,
                "the subsystem requires authentication; configure its DH-HMAC-CHAP secret file");
  }
  cntlid_ = result.cntlid;
  return advance_to(Step::capabilities);
}

NextStep ControllerEnabler::on_capabilities(const nvme::Cqe& cqe) {
  capabilities_ = nvme::Cap{cqe.result64()};
  if (required_sets_ == CommandSets::all && !capabilities_.io_command_sets()) {
    return fail(CardFault::no_kv_namespace, "the controller supports only the NVM command set (CAP.CSS)");
  }
  return advance_to(Step::enable);
}

NextStep ControllerEnabler::on_ready(const nvme::Cqe& cqe) {
  const nvme::Csts status{cqe.dw0};
  if (status.fatal()) {
    return fail(CardFault::controller_fatal, "the controller reports a fatal status (CSTS.CFS)");
  }
  return status.ready() ? NextStep::done : NextStep::wait_and_send;
}

NextStep ControllerEnabler::advance_to(Step step) noexcept {
  step_ = step;
  return NextStep::send;
}

NextStep ControllerEnabler::fail(CardFault fault, std::string reason) {
  failure_ = fault;
  reason_ = std::move(reason);
  return NextStep::failed;
}

namespace {

using nvme::Cns;

nvme::Sqe identify(Cns cns, std::uint32_t nsid, std::uint8_t csi) {
  return nvme::make_identify(static_cast<std::uint8_t>(cns), nsid, csi);
}

}  // namespace

BringUp::BringUp(Identity identity, std::uint32_t keep_alive_ms, std::uint32_t queue_depth,
                 std::uint16_t queues)
    : identity_(std::move(identity)),
      requested_depth_(queue_depth),
      requested_queues_(queues),
      enabler_(identity_, keep_alive_ms, ControllerEnabler::CommandSets::all) {}

bool BringUp::returns_data() const noexcept {
  return step_ >= Step::controller && step_ <= Step::kv_namespace;
}

transport::Command BringUp::command() {
  transport::Command command;
  const std::uint32_t nsid = namespaces_.nsid[namespace_index_];
  switch (step_) {
    case Step::start:
      return enabler_.command();
    case Step::controller:
      command.sqe = identify(Cns::controller, 0, 0);
      break;
    case Step::namespaces:
      command.sqe = identify(Cns::active_namespaces_command_set, 0, nvme::kCsiKeyValue);
      break;
    case Step::descriptors:
      command.sqe = identify(Cns::namespace_descriptors, nsid, 0);
      break;
    case Step::kv_namespace:
      command.sqe = identify(Cns::namespace_command_set, nsid, nvme::kCsiKeyValue);
      break;
    case Step::queues:
      command.sqe = nvme::make_set_queues(requested_queues_);
      break;
    case Step::async_events:
    case Step::done:
      command.sqe = nvme::make_set_async_events(events_);
      break;
  }
  if (returns_data()) {
    command.direction = transport::Direction::controller_to_host;
    buffer_.fill(std::byte{0});
    vector_[0] = {buffer_.data(), buffer_.size()};
    command.data = vector_;
  }
  return command;
}

BringUp::Next BringUp::on_response(const transport::Response& response) {
  if (step_ == Step::start) return on_enable_response(response);
  // This buffer is private, so a digest error can only mean corruption in transit.
  if (response.wrong_digest) {
    return fail(CardFault::wrong_digest, "data digest error in Identify response");
  }
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) return on_error_status(status);
  if (returns_data() && response.received && *response.received != nvme::kIdentifyBytes) {
    return fail(CardFault::wrong_length,
                "Identify returned " + std::to_string(*response.received) + " bytes");
  }
  switch (step_) {
    case Step::controller:
      return on_controller();
    case Step::namespaces:
      return on_namespaces();
    case Step::descriptors:
      return on_descriptors();
    case Step::kv_namespace:
      return on_kv_namespace();
    case Step::queues:
      return on_queues(response.cqe);
    case Step::start:
    case Step::async_events:
    case Step::done:
      break;
  }
  return advance_to(Step::done);
}

BringUp::Next BringUp::advance_to(Step step) noexcept {
  step_ = step;
  return step == Step::done ? Next::done : Next::send;
}

BringUp::Next BringUp::fail(CardFault fault, std::string reason) {
  failure_ = fault;
  reason_ = std::move(reason);
  return Next::failed;
}

BringUp::Next BringUp::on_error_status(nvme::Status status) {
  const std::string description = nvme::describe_status(status);
  switch (step_) {
    case Step::namespaces:
      return fail(CardFault::no_kv_namespace, "the controller lists no KV namespaces: " + description);
    case Step::descriptors:
    case Step::kv_namespace:
      return try_next_namespace();
    case Step::async_events:
      return advance_to(Step::done);  // optional: without events, namespace changes are detected later
    case Step::queues:
      return fail(CardFault::too_few_queues, "Set Features (Number of Queues) failed: " + description);
    default:
      return fail(CardFault::refused, "controller initialization failed: " + description);
  }
}

BringUp::Next BringUp::on_enable_response(const transport::Response& response) {
  const Next next = enabler_.on_response(response);
  if (next == Next::failed) return fail(enabler_.failure(), enabler_.reason());
  if (next != Next::done) return next;
  info_.cntlid = enabler_.cntlid();
  use_capabilities(enabler_.capabilities());
  return advance_to(Step::controller);
}

void BringUp::adopt(const transport::AttachedController& controller) {
  adopted_ = true;
  info_.queues = std::min(controller.io_queues, requested_queues_);
  use_capabilities(nvme::Cap{controller.cap});
  step_ = Step::controller;
}

void BringUp::use_capabilities(const nvme::Cap& cap) {
  page_bytes_ = cap.min_page_bytes();
  // A queue of n + 1 entries holds n commands, and MQES is 0's based.
  info_.queue_depth = std::min<std::uint32_t>(requested_depth_, std::max<std::uint32_t>(cap.mqes(), 1));
}

BringUp::Next BringUp::on_controller() {
  const auto id = nvme::read_wire<nvme::IdentifyController>(std::span<const std::byte>(buffer_));
  const auto serial = nvme::trimmed(id.sn);
  if (serial != identity_.serial) {
    return fail(CardFault::wrong_serial, "unexpected serial number \"" + std::string(serial) + "\"");
  }
  info_.in_capsule_bytes = id.icdoff == 0 ? nvme::in_capsule_bytes(id) : 0;
  info_.max_sgl_descriptors = id.msdbd;
  info_.sgl_support = id.sgls;
  if (id.maxcmd > 0) info_.queue_depth = std::min<std::uint32_t>(info_.queue_depth, id.maxcmd);
  // SPDK answers a notice with synchronous commands, under a lock that workers need, so turn notices off.
  events_ = adopted_ ? 0 : id.oaes & nvme::kOaesNamespaceAttribute;
  info_.aborts = static_cast<std::uint16_t>(id.acl + 1U);  // 0's based
  constexpr unsigned kNoLimit = 32;                        // shift large enough to exceed any 32-bit length
  const unsigned shift = id.mdts == 0 ? kNoLimit : std::min<unsigned>(id.mdts, kNoLimit);
  transfer_limit_ = std::uint64_t{page_bytes_} << shift;
  return advance_to(Step::namespaces);
}

BringUp::Next BringUp::on_namespaces() {
  namespaces_ = nvme::read_wire<nvme::NamespaceList>(std::span<const std::byte>(buffer_));
  namespace_index_ = 0;
  if (namespaces_.nsid[0] == 0) return fail(CardFault::no_kv_namespace, "the subsystem has no KV namespace");
  return advance_to(Step::descriptors);
}

BringUp::Next BringUp::try_next_namespace() {
  constexpr std::size_t kMaxNamespaces = 64;  // bounds the work for a very long list
  ++namespace_index_;
  if (namespace_index_ < kMaxNamespaces && namespaces_.nsid[namespace_index_] != 0)
    return advance_to(Step::descriptors);
  if (!identity_.namespace_uuid) {
    return fail(CardFault::no_kv_namespace, "the subsystem has no usable KV namespace");
  }
  return fail(CardFault::no_kv_namespace, "no KV namespace has UUID " +
                                              nvme::format_uuid(*identity_.namespace_uuid) +
                                              (seen_uuids_.empty() ? "" : "; seen:" + seen_uuids_));
}

BringUp::Next BringUp::on_descriptors() {
  const auto found = nvme::parse_descriptors(buffer_);
  if (found.csi != nvme::kCsiKeyValue) return try_next_namespace();
  if (identity_.namespace_uuid && found.uuid != identity_.namespace_uuid) {
    if (found.uuid && seen_uuids_.size() < 256) seen_uuids_ += " " + nvme::format_uuid(*found.uuid);
    return try_next_namespace();
  }
  return advance_to(Step::kv_namespace);
}

BringUp::Next BringUp::on_kv_namespace() {
  const auto id = nvme::read_wire<nvme::IdentifyKvNamespace>(std::span<const std::byte>(buffer_));
  const nvme::KvFormat format = id.format();
  if (format.key_max_bytes < nvme::kKvKeyMaxBytes || format.value_max_bytes == 0) return try_next_namespace();
  info_.nsid = namespaces_.nsid[namespace_index_];
  info_.capacity_bytes = id.nsze;
  info_.used_bytes = id.nuse;
  info_.max_value_bytes =
      static_cast<std::uint32_t>(std::min<std::uint64_t>(format.value_max_bytes, transfer_limit_));
  if ((info_.sgl_support & nvme::kSglsKeyed) != 0)
    info_.max_value_bytes = std::min(info_.max_value_bytes, nvme::kMaxKeyedBytes & ~4095U);  // whole pages
  return advance_to(adopted_ ? Step::async_events : Step::queues);
}

BringUp::Next BringUp::on_queues(const nvme::Cqe& cqe) {
  info_.queues = std::min(nvme::granted_queues(cqe.dw0), requested_queues_);
  return advance_to(events_ == 0 ? Step::done : Step::async_events);
}

}  // namespace akv::card
