// Identify handlers (NVMe Base 2.0, 5.17) for the controller and its single KV namespace.
#include <algorithm>
#include <chrono>
#include <cmath>
#include <cstring>
#include <optional>
#include <utility>

#include "base/bytes.hpp"
#include "base/release.hpp"
#include "nvme/identify.hpp"
#include "softcard/target/commands.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/controller.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

using nvme::Cns;

template <nvme::WireStruct T>
void send_page(Connection& connection, const Request& request, const T& structure) {
  static_assert(sizeof(T) == nvme::kIdentifyBytes);
  auto data = allocate_bytes(sizeof(T));
  nvme::write_wire({data.get(), sizeof(T)}, structure);
  const std::span<const std::byte> view(data.get(), sizeof(T));
  connection.respond_data(request.sqe.cid, {.owner = std::move(data), .bytes = view});
}

nvme::IdentifyController describe_controller(const Connection& connection) {
  const auto& target = connection.target();
  const auto limits = connection.limits();
  nvme::IdentifyController id;
  nvme::set_padded(id.sn, target.config().serial);
  nvme::set_padded(id.mn, nvme::kSoftwareCardModel);
  nvme::set_padded(id.fr, own_release());
  id.cmic = nvme::kCmicMultiController;
  id.mdts = limits.mdts;
  id.cntlid = connection.controller()->cntlid();
  id.ver = nvme::kVersion20;
  id.cntrltype = 1;
  id.acl = 3;
  id.aerl = Controller::kMaxAers - 1;
  id.kas = Controller::kKeepAliveUnitMs / 100;
  id.sqes = 0x66;
  id.cqes = 0x44;
  id.maxcmd = kMaxQueueEntries;
  id.nn = kNamespaceId;
  id.mnan = kNamespaceId;
  id.sgls = limits.sgls;
  std::copy(target.config().nqn.begin(), target.config().nqn.end(), id.subnqn);
  id.ioccsz = static_cast<std::uint32_t>((sizeof(nvme::Sqe) + limits.in_capsule_bytes) / 16);
  id.iorcsz = sizeof(nvme::Cqe) / 16;
  id.msdbd = limits.msdbd;
  return id;
}

// SPDK treats a namespace whose size (NSZE) is 0 as inactive, so report the KV capacity in 512-byte blocks.
nvme::IdentifyNamespace describe_common(const Target& target) {
  constexpr std::uint32_t block_shift = 9;
  const auto stats = target.store().stats();
  nvme::IdentifyNamespace id;
  id.nsze = id.ncap = stats.capacity >> block_shift;
  id.nuse = std::min(id.nsze, stats.bytes >> block_shift);
  id.nmic = 1;
  id.lbaf[0] = block_shift << 16U;
  return id;
}

nvme::EvictionReport describe_eviction(const StoreStats& stats) {
  using Report = nvme::EvictionReport;
  const std::optional<EvictionAge>& age = stats.eviction_age;
  const std::uint64_t full = stats.is_full ? Report::kFull : 0;
  if (!age) return {.signature = Report::kSignature, .flags = full};
  const auto since = std::chrono::steady_clock::now() - age->last_eviction;
  return {.signature = Report::kSignature,
          .flags = full | Report::kHasEvicted | (age->lower_bound ? Report::kLowerBound : 0),
          .idle_ms = static_cast<std::uint64_t>(age->idle.count()),
          .ms_since_eviction = static_cast<std::uint64_t>(since / std::chrono::milliseconds(1))};
}

nvme::WearReport describe_wear(const Target& target, const StoreStats& stats) {
  using Report = nvme::WearReport;
  const auto uptime = std::chrono::ceil<std::chrono::milliseconds>(monotonic_now() - target.started());
  const auto uptime_ms = static_cast<std::uint64_t>(uptime.count());
  if (target.config().files.empty()) return {.signature = Report::kSignature, .uptime_ms = uptime_ms};
  return {.signature = Report::kSignature,
          .rated_dwpd_milli = static_cast<std::uint64_t>(std::llround(target.config().dwpd * 1000)),
          .written_bytes = stats.file_bytes_written,
          .stored_bytes = stats.bytes_stored,
          .uptime_ms = uptime_ms,
          .drive_bytes =
              static_cast<std::uint64_t>(static_cast<double>(stats.disk_bytes) * target.config().dwpd_share)};
}

nvme::IdentifyKvNamespace describe_kv(const Connection& connection) {
  const Target& target = connection.target();
  const auto stats = target.store().stats();
  nvme::IdentifyKvNamespace id;
  id.nsze = stats.capacity;
  id.nuse = std::min(stats.bytes, stats.capacity);
  id.nmic = 1;
  id.formats[0] = {.key_max_bytes = nvme::kKvKeyMaxBytes,
                   .value_max_bytes = target.store().max_value_bytes()};
  id.eviction = describe_eviction(stats);
  id.wear = describe_wear(target, stats);
  id.age = describe_age(target.store(), stats);
  id.offer = target.local_offer(connection);
  return id;
}

struct Page {
  std::uint8_t bytes[nvme::kIdentifyBytes]{};
};

Page describe_identifiers(const CardConfig& config) {
  Page page;
  page.bytes[0] = static_cast<std::uint8_t>(nvme::IdentifierType::uuid);
  page.bytes[1] = sizeof(nvme::Uuid);
  std::memcpy(page.bytes + nvme::kDescriptorHeaderBytes, config.uuid.data(), sizeof(nvme::Uuid));
  auto* const csi = page.bytes + nvme::kDescriptorHeaderBytes + sizeof(nvme::Uuid);
  csi[0] = static_cast<std::uint8_t>(nvme::IdentifierType::csi);
  csi[1] = 1;
  csi[nvme::kDescriptorHeaderBytes] = nvme::kCsiKeyValue;
  return page;
}

void list_namespaces(Connection& connection, const Request& request) {
  const auto after = request.sqe.nsid;
  if (after >= nvme::kBroadcastNsid - 1) {
    return connection.respond(request.sqe.cid, nvme::dnr(nvme::kInvalidNamespace));
  }
  nvme::NamespaceList list;
  if (after < kNamespaceId) list.nsid[0] = kNamespaceId;
  send_page(connection, request, list);
}

void identify_namespace(Connection& connection, const Request& request, Cns cns) {
  const auto& target = connection.target();
  const bool broadcast = cns == Cns::namespace_nvm && request.sqe.nsid == nvme::kBroadcastNsid;
  if (request.sqe.nsid != kNamespaceId && !broadcast) {
    return connection.respond(request.sqe.cid, nvme::dnr(nvme::kInvalidNamespace));
  }
  if (cns == Cns::namespace_nvm) return send_page(connection, request, describe_common(target));
  if (cns == Cns::namespace_command_set) return send_page(connection, request, describe_kv(connection));
  if (cns == Cns::namespace_descriptors)
    return send_page(connection, request, describe_identifiers(target.config()));
  nvme::IdentifyNamespaceIndependent independent;
  independent.nmic = 1;
  independent.nstat = 1;
  send_page(connection, request, independent);
}

}  // namespace

void execute_identify(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  const auto fail = [&](nvme::Status status) { connection.respond(sqe.cid, nvme::dnr(status)); };
  if (sqe.sgl.identifier != nvme::kSglTransport) return fail(nvme::kSglTypeInvalid);
  if (sqe.sgl.length < nvme::kIdentifyBytes) return fail(nvme::kDataSglLengthInvalid);
  const auto cns = static_cast<Cns>(sqe.cdw10 & 0xFFU);
  const bool uses_csi = cns == Cns::namespace_command_set || cns == Cns::controller_command_set ||
                        cns == Cns::active_namespaces_command_set;
  if (uses_csi && sqe.cdw11 >> 24U != nvme::kCsiKeyValue) return fail(nvme::kInvalidField);
  switch (cns) {
    case Cns::controller:
      return send_page(connection, request, describe_controller(connection));
    case Cns::active_namespaces:
    case Cns::active_namespaces_command_set:
      return list_namespaces(connection, request);
    case Cns::namespace_nvm:
    case Cns::namespace_descriptors:
    case Cns::namespace_command_set:
    case Cns::namespace_independent:
      return identify_namespace(connection, request, cns);
    case Cns::controller_command_set:
      return send_page(connection, request, Page{});  // no fields are defined for KV
    case Cns::command_set_combinations: {
      nvme::CommandSetCombinations combinations;
      combinations.combination[0] = std::uint64_t{1} << nvme::kCsiKeyValue;
      return send_page(connection, request, combinations);
    }
  }
  fail(nvme::kInvalidField);
}

}  // namespace akv::softcard
