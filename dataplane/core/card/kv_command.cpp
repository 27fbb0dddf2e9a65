#include "card/kv_command.hpp"

#include <algorithm>

#include "nvme/kv.hpp"
#include "nvme/local_io.hpp"
#include "nvme/status.hpp"

namespace akv::card {
namespace {

nvme::KvOpcode opcode_of(IoOp op) noexcept {
  switch (op) {
    case IoOp::store:
      return nvme::KvOpcode::store;
    case IoOp::retrieve:
      return nvme::KvOpcode::retrieve;
    case IoOp::exist:
      return nvme::KvOpcode::exist;
    case IoOp::remove:
      return nvme::KvOpcode::remove;
    case IoOp::list:
      return nvme::KvOpcode::list;
  }
  return nvme::KvOpcode::exist;
}

// Maps an NVMe error status to an IoStatus. A status that is invalid for the command becomes IoStatus::error.
// Otherwise a card that always answers "key exists" could make the gateway retry a PUT forever.
IoStatus from_status(const IoRequest& request, nvme::Status status) noexcept {
  const bool store = request.op == IoOp::store;
  switch (nvme::status_code(status)) {
    case nvme::kKvKeyDoesNotExist:
      return !store || request.store_options == nvme::kStoreOnlyIfKeyExists ? IoStatus::not_found
                                                                            : IoStatus::error;
    case nvme::kKvKeyExists:
      return store && request.store_options == nvme::kStoreOnlyIfKeyIsNew ? IoStatus::key_exists
                                                                          : IoStatus::error;
    case nvme::kCapacityExceeded:
      return kind_of(request.op) == CommandKind::write ? IoStatus::no_space : IoStatus::error;
    case nvme::kKvInvalidValueSize:
      return store ? IoStatus::too_large : IoStatus::error;
    default:
      return IoStatus::error;
  }
}

}  // namespace

CommandKind kind_of(IoOp op) noexcept {
  if (op == IoOp::retrieve) return CommandKind::read;
  return op == IoOp::store || op == IoOp::remove ? CommandKind::write : CommandKind::lookup;
}

transport::Command command_for(const Tracker& tracker, std::uint32_t nsid, std::uint64_t age_ms) noexcept {
  const IoRequest& request = *tracker.request;
  nvme::KvCommand kv;
  kv.opcode = opcode_of(request.op);
  kv.key = {request.key, request.key_bytes};
  if (request.op == IoOp::store) kv.options = request.store_options;
  if (request.counts_as_read) kv.options = nvme::kExistAsRead;
  kv.age_ms = age_ms;
  transport::Command command;
  if (request.op == IoOp::store || request.op == IoOp::retrieve || request.op == IoOp::list) {
    kv.size = tracker.bytes;
    command.data = tracker.staged.data(request);
    command.direction = request.op == IoOp::store ? transport::Direction::host_to_controller
                                                  : transport::Direction::controller_to_host;
  }
  command.sqe = nvme::make_kv(kv, nsid, {});
  return command;
}

IoResult to_result(const Tracker& tracker, const transport::Response& response, bool unchecked) noexcept {
  const IoOp op = tracker.request->op;
  const nvme::Status status = response.cqe.status();
  if (status == nvme::kKvSourceLost && response.path == transport::DataPath::local)
    return {IoStatus::source_lost, status, 0};
  if (status != nvme::kSuccess) return {from_status(*tracker.request, status), status, 0};
  if (op != IoOp::retrieve) return {IoStatus::ok, 0, 0};
  // The C2HData SUCCESS flag replaces the CQE, so the value size in DW0 is unavailable.
  const std::uint32_t size = response.synthetic ? response.received.value_or(0) : response.cqe.dw0;
  // If the transport reports no byte count, as with RDMA, the value's checksums detect a short transfer
  // later.
  if (response.received && *response.received != std::min(size, tracker.bytes)) {
    return {IoStatus::error, nvme::kDataTransferError, size};
  }
  return {IoStatus::ok, 0, size, unchecked};
}

}  // namespace akv::card
