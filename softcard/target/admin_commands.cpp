// Admin command handlers. Section numbers refer to NVMe Base 2.0.
#include <algorithm>
#include <cstring>
#include <utility>

#include "base/release.hpp"
#include "nvme/identify.hpp"
#include "nvme/smart_log.hpp"
#include "softcard/target/commands.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/controller.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

using nvme::AdminOpcode;
using nvme::Feature;

constexpr std::uint32_t kMaxLogBytes = 4096;
constexpr std::uint32_t kCommandsLog = 5;
// Memory charged for each pending Abort, so that backpressure on the admin queue limits the number of Aborts.
constexpr std::uint64_t kAbortBytes = 1024;

void reject(Connection& connection, const Request& request, nvme::Status status) {
  connection.respond(request.sqe.cid, nvme::dnr(status));
}

// Number of Queues (5.27.1.5). Both the requested and the allocated counts are 0's based.
void set_queue_count(Connection& connection, const Request& request) {
  const auto submission = request.sqe.cdw11 & 0xFFFFU;
  const auto completion = request.sqe.cdw11 >> 16U;
  if (submission == 0xFFFF || completion == 0xFFFF) return reject(connection, request, nvme::kInvalidField);
  const auto spare = static_cast<std::uint32_t>(connection.target().spare_queues());
  const std::uint32_t granted =
      connection.controller()->grant_queues(std::min({submission + 1, completion + 1, spare})) - 1U;
  connection.respond(request.sqe.cid, nvme::kSuccess, granted | (granted << 16U));
}

void check_host_release(Connection& connection, const Request& request) {
  const auto refusal =
      refusal_between(Release{static_cast<std::uint16_t>(request.sqe.cdw11)}, Release::own());
  if (!refusal) return connection.respond(request.sqe.cid, nvme::kSuccess);
  connection.target().log_refused_gateway(connection, *refusal);
  reject(connection, request, nvme::kInvalidField);
}

void apply_namespace_notice(Connection& connection, const Request& request) {
  if (!connection.target().cache_namespaces().apply(nvme::parse_set_namespace(request.sqe)))
    return reject(connection, request, nvme::kInvalidField);
  connection.respond(request.sqe.cid, nvme::kSuccess);
}

void set_features(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  auto& controller = *connection.controller();
  if ((sqe.cdw10 & 0x80000000U) != 0) return reject(connection, request, nvme::kFeatureNotSaveable);
  switch (static_cast<Feature>(sqe.cdw10 & 0xFFU)) {
    case Feature::number_of_queues:
      return set_queue_count(connection, request);
    case Feature::host_release:
      return check_host_release(connection, request);
    case Feature::cache_namespace:
      return apply_namespace_notice(connection, request);
    case Feature::async_event_configuration:
      controller.async_event_config = sqe.cdw11;
      return connection.respond(sqe.cid, nvme::kSuccess);
    case Feature::keep_alive_timer:
      controller.set_keep_alive(sqe.cdw11, connection.target().reactor().now());
      return connection.respond(sqe.cid, nvme::kSuccess);
    case Feature::io_command_set_profile:
      // The card has only one I/O command set combination (CNS 1Ch), at index 0.
      if ((sqe.cdw11 & 0x1FFU) != 0)
        return reject(connection, request, nvme::kIoCommandSetCombinationRejected);
      return connection.respond(sqe.cid, nvme::kSuccess);
  }
  reject(connection, request, nvme::kInvalidField);
}

void get_features(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  const auto& controller = *connection.controller();
  const std::uint32_t granted = controller.granted_queues() - 1U;
  switch (static_cast<Feature>(sqe.cdw10 & 0xFFU)) {
    case Feature::number_of_queues:
      return connection.respond(sqe.cid, nvme::kSuccess, granted | (granted << 16U));
    case Feature::async_event_configuration:
      return connection.respond(sqe.cid, nvme::kSuccess, controller.async_event_config);
    case Feature::keep_alive_timer:
      return connection.respond(sqe.cid, nvme::kSuccess, controller.kato_ms());
    case Feature::io_command_set_profile:
      return connection.respond(sqe.cid, nvme::kSuccess, 0);
    case Feature::host_release:
    case Feature::cache_namespace:
      break;
  }
  reject(connection, request, nvme::kInvalidField);
}

// Tries to abort the Store `cid` on the thread of its I/O queue, and then completes the Abort command on the
// main thread.
void abort_store(const PendingCommand& abort, const Connection& queue, std::uint16_t cid) {
  queue.worker().post([abort, worker = &queue.worker(), id = queue.id(), cid] {
    auto* const found = worker->find(id);
    const bool aborted = found != nullptr && found->abort_waiting_store(cid);
    abort.worker->post([abort, aborted] {
      abort.finish([&](Connection& admin) { admin.respond(abort.cid, nvme::kSuccess, aborted ? 0 : 1); });
    });
  });
}

// Abort (5.1). Only Asynchronous Event Requests, and Stores that are waiting for a buffer, can be aborted.
// The completion has bit 0 of DW0 set if the command was not aborted.
void abort_command(Connection& connection, const Request& request) {
  const auto sqid = static_cast<std::uint16_t>(request.sqe.cdw10);
  const auto cid = static_cast<std::uint16_t>(request.sqe.cdw10 >> 16U);
  auto& controller = *connection.controller();
  if (const auto* const queue = controller.queue(sqid); queue != nullptr) {
    if (const auto pending = connection.begin_pending(request.sqe.cid, kAbortBytes))
      abort_store(*pending, *queue, cid);
    return;
  }
  const bool aborted = sqid == 0 && controller.abort_aer(cid);
  if (aborted) connection.respond(cid, nvme::kAbortRequested);
  connection.respond(request.sqe.cid, nvme::kSuccess, aborted ? 0 : 1);
}

void keep_alive(Connection& connection, const Request& request) {
  auto& controller = *connection.controller();
  if (controller.kato_ms() == 0) return reject(connection, request, nvme::kKeepAliveTimeoutInvalid);
  controller.restart_keep_alive(connection.target().reactor().now());
  connection.respond(request.sqe.cid, nvme::kSuccess);
}

// Commands Supported and Effects (5.16.1.6). Linux attaches a KV namespace only if it can read this log.
void describe_commands(std::byte* log) {
  using enum AdminOpcode;
  using nvme::KvOpcode;
  constexpr std::byte supported{1};
  constexpr std::byte changes_content{2};
  constexpr std::size_t io_commands = 1024;
  const auto entry = [](auto opcode) { return 4 * static_cast<std::size_t>(opcode); };
  for (const auto opcode :
       {get_log_page, identify, abort, set_features, get_features, async_event_request, keep_alive})
    log[entry(opcode)] = supported;
  for (const auto opcode : {KvOpcode::retrieve, KvOpcode::list, KvOpcode::exist})
    log[io_commands + entry(opcode)] = supported;
  for (const auto opcode : {KvOpcode::store, KvOpcode::remove})
    log[io_commands + entry(opcode)] = supported | changes_content;
}

nvme::SmartLog describe_health(const Target& target) {
  constexpr auto unit = nvme::SmartLog::kDataUnitBytes;
  return {.available_spare = 100,
          .available_spare_threshold = 10,
          .data_units_written = (target.store().stats().file_bytes_written + unit - 1) / unit};
}

// Get Log Page (5.16). The logs Error Information, SMART / Health and Firmware Slot always show a healthy
// card. The other logs are Commands Supported and Effects, and NamespaceLog.
void get_log_page(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  const auto page = sqe.cdw10 & 0xFFU;
  const std::uint64_t dwords = (std::uint64_t{sqe.cdw11 & 0xFFFFU} << 16U | sqe.cdw10 >> 16U) + 1;
  const bool lists_namespaces = page == nvme::NamespaceLog::kPage;
  if (page < 1 || (page > 3 && page != kCommandsLog && !lists_namespaces))
    return reject(connection, request, nvme::kInvalidLogPage);
  if (dwords * 4 > kMaxLogBytes || (sqe.cdw12 != 0 && !lists_namespaces) || sqe.cdw13 != 0) {
    return reject(connection, request, nvme::kInvalidField);
  }
  const auto bytes = static_cast<std::size_t>(dwords * 4);
  if (sqe.sgl.identifier != nvme::kSglTransport || sqe.sgl.length < bytes) {
    return reject(connection, request, nvme::kDataSglLengthInvalid);
  }
  auto data = allocate_bytes(kMaxLogBytes);
  std::memset(data.get(), 0, kMaxLogBytes);
  if (page == nvme::SmartLog::kPage)
    nvme::write_wire({data.get(), sizeof(nvme::SmartLog)}, describe_health(connection.target()));
  if (page == 3) data[0] = std::byte{1};  // Firmware Slot log: firmware slot 1 is active
  if (page == kCommandsLog) describe_commands(data.get());
  if (lists_namespaces)
    nvme::write_wire({data.get(), kMaxLogBytes}, connection.target().cache_namespaces().list(sqe.cdw12));
  const std::span<const std::byte> view(data.get(), bytes);
  connection.respond_data(sqe.cid, {.owner = std::move(data), .bytes = view});
}

}  // namespace

void execute_admin(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  ++connection.worker().counters().admin;
  if ((sqe.flags & nvme::kFlagPsdtMask) != nvme::kFlagSgl)
    return reject(connection, request, nvme::kInvalidField);
  if (sqe.opcode == nvme::kFabricsOpcode) return execute_fabrics(connection, request);
  if (!connection.controller()->csts().ready())
    return reject(connection, request, nvme::kCommandSequenceError);
  switch (static_cast<AdminOpcode>(sqe.opcode)) {
    case AdminOpcode::identify:
      return execute_identify(connection, request);
    case AdminOpcode::set_features:
      return set_features(connection, request);
    case AdminOpcode::get_features:
      return get_features(connection, request);
    case AdminOpcode::abort:
      return abort_command(connection, request);
    case AdminOpcode::async_event_request:
      if (!connection.controller()->queue_aer(sqe.cid)) {
        return reject(connection, request, nvme::kAsyncEventLimitExceeded);
      }
      return;
    case AdminOpcode::keep_alive:
      return keep_alive(connection, request);
    case AdminOpcode::get_log_page:
      return get_log_page(connection, request);
  }
  reject(connection, request, nvme::kInvalidOpcode);
}

}  // namespace akv::softcard
