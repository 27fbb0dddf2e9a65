#include "card/bring_up.hpp"

#include <algorithm>
#include <utility>

#include "base/release.hpp"
#include "card/card_status.hpp"
#include "nvme/identify.hpp"
#include "nvme/kv.hpp"
#include "nvme/rdma.hpp"
#include "nvme/status.hpp"
#include "nvme/uuid.hpp"

namespace akv::card {
namespace {

using nvme::Cns;

constexpr std::size_t kMaxNamespaces = 64;  // bounds the work for a very long list

template <std::size_t N>
std::string printable(const char (&field)[N]) {
  std::string text(nvme::trimmed(field));
  std::ranges::replace_if(text, [](char c) { return c < ' ' || c > '~'; }, '?');
  return text;
}

std::uint64_t max_transfer_bytes(const nvme::IdentifyController& id, const nvme::Cap& cap) {
  constexpr unsigned kNoLimit = 32;  // shift large enough to exceed any 32-bit length
  const unsigned shift = id.mdts == 0 ? kNoLimit : std::min<unsigned>(id.mdts, kNoLimit);
  const std::uint64_t bytes = std::uint64_t{cap.min_page_bytes()} << shift;
  if ((id.sgls & nvme::kSglsKeyed) == 0) return bytes;
  return std::min<std::uint64_t>(bytes, nvme::kMaxKeyedBytes & ~4095U);  // whole pages
}

// Such a card is not read either, because it could return a block that is older than `max_age`. A card's
// limit changes only with a restart, which ends the connection.
std::optional<std::string> age_refusal(const nvme::AgeReport& card, std::chrono::seconds max_age) {
  const auto limit_ms = static_cast<std::uint64_t>(to_milliseconds(max_age));
  if (limit_ms == 0 || (card.has_limit() && card.limit_ms <= limit_ms)) return std::nullopt;
  const std::string kept = card.has_limit()
                               ? "keeps blocks for " + std::to_string(card.limit_ms / 1000) + " s"
                               : "enforces no maximum age";
  return "the card " + kept + ", so this gateway, whose max_age is " + std::to_string(max_age.count()) +
         " s, neither stores on it nor reads it; give the card the same --max-age, which only a software "
         "card "
         "supports";
}

}  // namespace

nvme::ConnectData make_connect_data(const Identity& identity, std::uint16_t cntlid) {
  nvme::ConnectData data;
  data.hostid = identity.host_id;
  data.cntlid = cntlid;
  // Callers have already validated the lengths of both NQNs.
  [[maybe_unused]] const bool fits =
      nvme::set_nqn(data.subnqn, identity.subsystem_nqn) && nvme::set_nqn(data.hostnqn, identity.host_nqn);
  return data;
}

BringUp::BringUp(Identity identity, const BringUpConfig& config)
    : identity_(std::move(identity)),
      config_(config),
      connect_data_(make_connect_data(identity_, nvme::kDynamicController)) {}

void BringUp::adopt(const transport::AttachedController& controller) {
  adopted_ = true;
  info_.queues = std::min(controller.io_queues, config_.queues);
  capabilities_ = nvme::Cap{controller.cap};
  step_ = Step::controller;
}

transport::Command BringUp::command() {
  switch (step_) {
    case Step::connect:
      vector_[0] = {&connect_data_, sizeof connect_data_};
      return {.sqe = nvme::make_connect({.qid = 0, .sqsize = kAdminDepth, .kato_ms = config_.keep_alive_ms}),
              .direction = transport::Direction::host_to_controller,
              .data = vector_,
              .must_be_in_capsule = true};
    case Step::capabilities:
      return {.sqe = nvme::make_property_get(nvme::Property::cap)};
    case Step::enable: {
      const std::uint32_t sets =
          capabilities_.io_command_sets() ? nvme::Cc::kCssAllCommandSets : nvme::Cc::kCssNvm;
      return {.sqe = nvme::make_property_set(nvme::Property::cc,
                                             nvme::Cc::kEnable | nvme::Cc::kEntrySizes | sets)};
    }
    case Step::ready:
      return {.sqe = nvme::make_property_get(nvme::Property::csts)};
    case Step::controller:
      return identify(Cns::controller);
    case Step::release:
      return {.sqe = nvme::make_set_host_release(Release::own().code)};
    case Step::namespaces:
      return is_card() ? identify(Cns::active_namespaces_command_set, 0, nvme::kCsiKeyValue)
                       : identify(Cns::active_namespaces);
    case Step::descriptors:
      return identify(Cns::namespace_descriptors, current_namespace().nsid);
    case Step::kv_namespace:
      return identify(Cns::namespace_command_set, current_namespace().nsid, nvme::kCsiKeyValue);
    case Step::queues:
      return {.sqe = nvme::make_set_queues(config_.queues)};
    case Step::async_events:
      break;
  }
  return {.sqe = nvme::make_set_async_events(events_)};
}

transport::Command BringUp::identify(Cns cns, std::uint32_t nsid, std::uint8_t csi) {
  buffer_.fill(std::byte{0});
  vector_[0] = {buffer_.data(), buffer_.size()};
  return {.sqe = nvme::make_identify(static_cast<std::uint8_t>(cns), nsid, csi),
          .direction = transport::Direction::controller_to_host,
          .data = vector_};
}

NextStep BringUp::on_response(const transport::Response& response) {
  // Fail the bring-up on a digest error. No client can write to buffer_, so the data must have been corrupted
  // in transit.
  if (response.wrong_digest) {
    return fail(CardFault::wrong_digest, "data digest error in Identify response");
  }
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) return on_error_status(status);
  const bool returns_data =
      step_ >= Step::controller && step_ <= Step::kv_namespace && step_ != Step::release;
  if (returns_data && response.received && *response.received != nvme::kIdentifyBytes) {
    return fail(CardFault::wrong_length,
                "Identify returned " + std::to_string(*response.received) + " bytes");
  }
  switch (step_) {
    case Step::connect:
      return on_connect(response.cqe);
    case Step::capabilities:
      return on_capabilities(response.cqe);
    case Step::enable:
      return advance_to(Step::ready);
    case Step::ready:
      return on_ready(response.cqe);
    case Step::controller:
      return on_controller();
    case Step::release:
      return on_release();
    case Step::namespaces:
      return on_namespaces();
    case Step::descriptors:
      return on_descriptors();
    case Step::kv_namespace:
      return on_kv_namespace();
    case Step::queues:
      return on_queues(response.cqe);
    case Step::async_events:
      break;
  }
  return NextStep::done;
}

NextStep BringUp::on_error_status(nvme::Status status) {
  const std::string description = nvme::describe_status(status);
  switch (step_) {
    case Step::connect:
      return fail(connect_fault(status),
                  "Connect to " + identity_.subsystem_nqn + " was refused: " + description);
    case Step::capabilities:
    case Step::enable:
    case Step::ready:
      break;
    case Step::controller:
      if (is_card()) break;
      return fail(CardFault::refused, "Identify Controller failed: " + description);
    case Step::release:
      return on_release();
    case Step::namespaces:
      if (!is_card()) return set_features();  // the namespace list is optional
      return fail(CardFault::no_kv_namespace, "the controller lists no KV namespaces: " + description);
    case Step::descriptors:
    case Step::kv_namespace:
      return next_namespace();
    case Step::queues:
      return fail(CardFault::too_few_queues, "Set Features (Number of Queues) failed: " + description);
    case Step::async_events:
      return NextStep::done;  // optional: without events, namespace changes are detected later
  }
  return fail(CardFault::refused, "controller initialization failed: " + description);
}

NextStep BringUp::on_connect(const nvme::Cqe& cqe) {
  const auto result = nvme::parse_connect_result(cqe.dw0);
  if (result.authentication) {
    return fail(CardFault::auth_failed,
                "the subsystem requires authentication; configure its DH-HMAC-CHAP secret file");
  }
  info_.cntlid = result.cntlid;
  return advance_to(Step::capabilities);
}

NextStep BringUp::on_capabilities(const nvme::Cqe& cqe) {
  capabilities_ = nvme::Cap{cqe.result64()};
  if (is_card() && !capabilities_.io_command_sets()) {
    return fail(CardFault::no_kv_namespace, "the controller supports only the NVM command set (CAP.CSS)");
  }
  return advance_to(Step::enable);
}

NextStep BringUp::on_ready(const nvme::Cqe& cqe) {
  const nvme::Csts status{cqe.dw0};
  if (status.fatal()) {
    return fail(CardFault::controller_fatal, "the controller reports a fatal status (CSTS.CFS)");
  }
  return status.ready() ? advance_to(Step::controller) : NextStep::wait_and_send;
}

NextStep BringUp::on_controller() {
  const auto id = nvme::read_wire<nvme::IdentifyController>(std::span<const std::byte>(buffer_));
  subsystem_.serial = printable(id.sn);
  subsystem_.model = printable(id.mn);
  subsystem_.firmware = printable(id.fr);
  subsystem_.nqn = printable(id.subnqn);
  subsystem_.multi_controller = (id.cmic & nvme::kCmicMultiController) != 0;
  if (is_card() && nvme::trimmed(id.sn) != identity_.serial) {
    return fail(CardFault::wrong_serial, "unexpected serial number \"" + subsystem_.serial + "\"");
  }
  if (adopted_) info_.cntlid = id.cntlid;
  info_.max_transfer_bytes = max_transfer_bytes(id, capabilities_);
  info_.in_capsule_bytes = id.icdoff == 0 ? nvme::in_capsule_bytes(id) : 0;
  info_.max_sgl_descriptors = id.msdbd;
  info_.sgl_support = id.sgls;
  // A queue of n + 1 entries holds n commands, and MQES is 0's based.
  info_.queue_depth = std::min(config_.queue_depth, std::max<std::uint32_t>(capabilities_.mqes(), 1));
  if (id.maxcmd > 0) info_.queue_depth = std::min<std::uint32_t>(info_.queue_depth, id.maxcmd);
  info_.aborts = static_cast<std::uint16_t>(id.acl + 1U);  // 0's based
  // Leave namespace change notices off for a controller adopted from SPDK. SPDK handles a notice with
  // synchronous commands, under a lock that the workers need.
  if (is_card() && !adopted_) events_ = id.oaes & nvme::kOaesNamespaceAttribute;
  return advance_to(is_card() && subsystem_.model == nvme::kSoftwareCardModel ? Step::release
                                                                              : Step::namespaces);
}

// Checks that a software card runs an akv release that is compatible with the gateway's release.
//
// The preceding Set Features sent the gateway's release, so that the card can log an incompatibility too.
// That command's status is ignored, because the card makes the same check as this function.
NextStep BringUp::on_release() {
  auto refusal = refusal_between(Release::own(), Release::parse(subsystem_.firmware));
  return refusal ? fail(CardFault::incompatible_version, *std::move(refusal)) : advance_to(Step::namespaces);
}

NextStep BringUp::on_namespaces() {
  const auto list = nvme::read_wire<nvme::NamespaceList>(std::span<const std::byte>(buffer_));
  for (const std::uint32_t nsid : list.nsid) {
    if (nsid == 0 || subsystem_.namespaces.size() == kMaxNamespaces) break;
    subsystem_.namespaces.push_back({.nsid = nsid});
  }
  if (!subsystem_.namespaces.empty()) return advance_to(Step::descriptors);
  return is_card() ? fail(CardFault::no_kv_namespace, "the subsystem has no KV namespace") : set_features();
}

NextStep BringUp::on_descriptors() {
  const auto& found = current_namespace().identifiers = nvme::parse_descriptors(buffer_);
  if (found.csi != nvme::kCsiKeyValue) return next_namespace();
  if (identity_.namespace_uuid && found.uuid != identity_.namespace_uuid) {
    if (found.uuid && seen_uuids_.size() < 256) seen_uuids_ += " " + nvme::format_uuid(*found.uuid);
    return next_namespace();
  }
  return advance_to(Step::kv_namespace);
}

NextStep BringUp::on_kv_namespace() {
  const auto id = nvme::read_wire<nvme::IdentifyKvNamespace>(std::span<const std::byte>(buffer_));
  const nvme::KvFormat format = id.format();
  NamespaceInfo& found = current_namespace();
  found.capacity_bytes = id.nsze;
  found.used_bytes = id.nuse;
  found.eviction = id.eviction;
  found.wear = id.wear;
  found.age = id.age;
  found.max_value_bytes =
      static_cast<std::uint32_t>(std::min<std::uint64_t>(format.value_max_bytes, info_.max_transfer_bytes));
  const bool usable = format.key_max_bytes >= nvme::kKvKeyMaxBytes && found.max_value_bytes > 0;
  if (!is_card() || !usable) return next_namespace();
  if (auto refusal = age_refusal(id.age, config_.max_age))
    return fail(CardFault::no_max_age, *std::move(refusal));
  if (id.age.has_limit()) info_.age = id.age;
  info_.nsid = found.nsid;
  info_.capacity_bytes = found.capacity_bytes;
  info_.used_bytes = found.used_bytes;
  info_.max_value_bytes = found.max_value_bytes;
  if (id.offer.signature == nvme::LocalOffer::kSignature && id.offer.local <= nvme::LocalReads::buffered)
    info_.local_offer = id.offer;
  return set_features();
}

NextStep BringUp::next_namespace() {
  if (++namespace_index_ < subsystem_.namespaces.size()) return advance_to(Step::descriptors);
  if (!is_card()) return set_features();
  if (!identity_.namespace_uuid) {
    return fail(CardFault::no_kv_namespace, "the subsystem has no usable KV namespace");
  }
  return fail(CardFault::no_kv_namespace, "no KV namespace has UUID " +
                                              nvme::format_uuid(*identity_.namespace_uuid) +
                                              (seen_uuids_.empty() ? "" : "; seen:" + seen_uuids_));
}

NextStep BringUp::set_features() {
  if (adopted_) return advance_to(Step::async_events);
  return config_.queues == 0 ? NextStep::done : advance_to(Step::queues);
}

NextStep BringUp::on_queues(const nvme::Cqe& cqe) {
  info_.queues = std::min(nvme::granted_queues(cqe.dw0), config_.queues);
  return events_ == 0 ? NextStep::done : advance_to(Step::async_events);
}

NextStep BringUp::advance_to(Step step) noexcept {
  step_ = step;
  return NextStep::send;
}

NextStep BringUp::fail(CardFault fault, std::string reason) {
  failure_ = fault;
  reason_ = std::move(reason);
  return NextStep::failed;
}

}  // namespace akv::card
