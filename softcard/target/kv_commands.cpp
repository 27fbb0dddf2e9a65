// Key Value Command Set handlers (NVMe KV 1.0, 3.2).
#include <algorithm>
#include <cstring>
#include <utility>
#include <vector>

#include "base/bytes.hpp"
#include "softcard/target/commands.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

using nvme::KvCommand;
using nvme::KvOpcode;
using nvme::Status;

bool is_kv_opcode(std::uint8_t opcode) {
  switch (static_cast<KvOpcode>(opcode)) {
    case KvOpcode::store:
    case KvOpcode::retrieve:
    case KvOpcode::list:
    case KvOpcode::remove:
    case KvOpcode::exist:
      return true;
  }
  return false;
}

void store_locally(Connection& connection, const Request& request, const KvCommand& command) {
  const auto cid = request.sqe.cid;
  if (request.data_bytes != 0 || command.size < nvme::kValuePrefixBytes)
    return connection.respond(cid, nvme::dnr(nvme::kDataSglLengthInvalid));
  if (!request.source) return connection.respond(cid, nvme::kKvSourceRefused);
  connection.begin_store(
      {.cid = cid, .command = command, .buffer_bytes = command.size, .source = request.source});
}

void store(Connection& connection, const Request& request, const KvCommand& command) {
  const auto& sgl = request.sqe.sgl;
  auto& target = connection.target();
  const auto fail = [&](Status status) { connection.respond(request.sqe.cid, status); };
  if (command.size > target.store().max_value_bytes()) return fail(nvme::dnr(nvme::kKvInvalidValueSize));
  const bool is_local = is_local_store(request.sqe);
  if (sgl.length != (is_local ? 0 : command.size)) return fail(nvme::dnr(nvme::kDataSglLengthInvalid));
  // Fail early to avoid the transfer. Store::put() checks again, because other commands may run in between.
  const auto allowed = check_store_options(target.store().contains(command.key), command.options);
  if (allowed != nvme::kSuccess) return fail(allowed);
  if (is_local) return store_locally(connection, request, command);
  if (sgl.identifier == nvme::kSglInCapsule || command.size == 0) {
    if (sgl.identifier == nvme::kSglInCapsule && sgl.address != 0)
      return fail(nvme::dnr(nvme::kSglOffsetInvalid));
    if (request.view().size() != command.size) return fail(nvme::dnr(nvme::kDataSglLengthInvalid));
    return finish_store(connection, {request.sqe.cid, command, command.size, request.reservation},
                        {.bytes = request.data, .size = command.size}, /*in_capsule=*/true);
  }
  if (sgl.identifier != nvme::kSglTransport) return fail(nvme::dnr(nvme::kSglTypeInvalid));
  if (request.data_bytes != 0) return fail(nvme::dnr(nvme::kDataSglLengthInvalid));
  connection.begin_store({request.sqe.cid, command, command.size});
}

// Validates the SGL for a controller-to-host transfer of `size` bytes.
Status check_buffer(const Target& target, const Request& request, std::uint32_t size) {
  if (size > target.max_transfer_bytes()) return nvme::dnr(nvme::kInvalidField);
  if (size == 0) return nvme::kSuccess;
  if (request.sqe.sgl.identifier != nvme::kSglTransport) return nvme::dnr(nvme::kSglTypeInvalid);
  if (request.sqe.sgl.length != size) return nvme::dnr(nvme::kDataSglLengthInvalid);
  return nvme::kSuccess;
}

// Returns up to `size` leading bytes of the value, normally without a copy. If less than half of the value's
// buffer is sent, the bytes are copied, so that a short read does not keep a large buffer allocated.
Payload make_payload(const Value& value, std::uint32_t size) {
  const auto bytes = value.view().first(std::min(value.size, size));
  if (2 * bytes.size() >= value.held()) return {.owner = value.bytes, .bytes = bytes, .memory = value.held()};
  auto copy = allocate_bytes(bytes.size());
  std::ranges::copy(bytes, copy.get());
  const std::span<const std::byte> copied(copy.get(), bytes.size());
  return {.owner = std::move(copy), .bytes = copied};
}

void finish_retrieve(const PendingCommand& pending, const BufferedCommand& read, Status status,
                     const Value& value) {
  auto& counters = pending.worker->counters();
  if (status != nvme::kSuccess) ++counters.retrieve_misses;
  pending.finish([&](Connection& origin) {
    if (status != nvme::kSuccess) return origin.respond(pending.cid, status);
    auto data = make_payload(value, read.command.size);
    data.reservation = read.reservation;
    data.reservation->shrink(data.held());
    counters.bytes_out += data.bytes.size();
    origin.respond_data(pending.cid, std::move(data), value.size, value.accepted);
  });
}

void retrieve(Connection& connection, const Request& request, const KvCommand& command) {
  auto& target = connection.target();
  const auto cid = request.sqe.cid;
  if (const auto status = check_buffer(target, request, command.size); status != nvme::kSuccess) {
    return connection.respond(cid, status);
  }
  if ((command.options & nvme::kRetrievePlace) != 0 && connection.lend(cid, command)) return;
  if (const auto bytes = target.store().find(command.key))
    return connection.begin_read({cid, command, *bytes});
  ++connection.worker().counters().retrieve_misses;
  connection.respond(cid, nvme::kKvKeyDoesNotExist);
}

void exist(Connection& connection, std::uint16_t cid, const KvCommand& command) {
  using Use = EvictionPolicy::Use;
  const Use use = (command.options & nvme::kExistAsRead) != 0 ? Use::read : Use::lookup;
  const bool is_present = connection.target().store().touch(command.key, use);
  connection.respond(cid, is_present ? nvme::kSuccess : nvme::kKvKeyDoesNotExist);
}

void remove(Connection& connection, std::uint16_t cid, const KvCommand& command) {
  const auto lock = connection.block_close();
  auto pending = connection.begin_pending(cid, 0);
  if (!pending) return;
  connection.worker().access().remove(command.key, [pending = std::move(*pending)](Status status) {
    pending.finish([&](Connection& origin) { origin.respond(pending.cid, status); });
  });
}

void list(Connection& connection, const Request& request, const KvCommand& command) {
  const auto status = check_buffer(connection.target(), request, command.size);
  if (status != nvme::kSuccess) return connection.respond(request.sqe.cid, status);
  if (command.size < nvme::kListHeaderBytes) {
    return connection.respond(request.sqe.cid, nvme::dnr(nvme::kInvalidField));
  }
  connection.begin_read({request.sqe.cid, command, command.size});
}

// Answers a List (3.2.2) with keys in bytewise order. The result's buffer grows as needed instead of being
// allocated in full, because the command's Host Buffer Size is untrusted.
void finish_list(Connection& connection, const BufferedCommand& read) {
  const auto& command = read.command;
  std::vector<std::byte> found(nvme::kListHeaderBytes);
  std::uint32_t count = 0;
  const auto started = Clock::now();
  connection.target().store().walk(command.key, [&](const nvme::KvKey& key) {
    const auto entry = nvme::list_entry_bytes(key.length);
    const auto used = found.size();
    if (used + entry > command.size) return false;
    found.resize(used + entry);
    store_le(found.data() + used, std::uint16_t{key.length});
    std::memcpy(found.data() + used + 2, key.bytes.data(), key.length);
    ++count;
    return true;
  });
  store_le(found.data(), count);
  auto bytes = allocate_bytes(found.size());
  std::ranges::copy(found, bytes.get());
  const std::span<const std::byte> data(bytes.get(), found.size());
  connection.peer().list_time.charge(
      static_cast<std::uint64_t>(std::chrono::nanoseconds(Clock::now() - started).count()));
  read.reservation->shrink(data.size());
  connection.respond_data(read.cid,
                          {.owner = std::move(bytes), .bytes = data, .reservation = read.reservation});
}

void dispatch(Connection& connection, const Request& request, const KvCommand& command) {
  auto& counters = connection.worker().counters();
  const auto cid = request.sqe.cid;
  if (command.key.length == 0 && command.opcode != KvOpcode::list) {
    return connection.respond(cid, nvme::dnr(nvme::kKvInvalidKeySize));
  }
  switch (command.opcode) {
    case KvOpcode::store:
      ++counters.store;
      return store(connection, request, command);
    case KvOpcode::retrieve:
      ++counters.retrieve;
      return retrieve(connection, request, command);
    case KvOpcode::list:
      ++counters.list;
      return list(connection, request, command);
    case KvOpcode::remove:
      ++counters.remove;
      return remove(connection, cid, command);
    case KvOpcode::exist:
      ++counters.exist;
      return exist(connection, cid, command);
  }
}

}  // namespace

void execute_io(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  const auto fail = [&](Status status) { connection.respond(sqe.cid, nvme::dnr(status)); };
  if ((sqe.flags & nvme::kFlagPsdtMask) != nvme::kFlagSgl) return fail(nvme::kInvalidField);
  if (sqe.opcode == nvme::kFabricsOpcode) return execute_fabrics(connection, request);
  if (!is_kv_opcode(sqe.opcode)) return fail(nvme::kInvalidOpcode);
  if (sqe.nsid != kNamespaceId) return fail(nvme::kInvalidNamespace);
  const auto command = nvme::parse_kv(sqe);
  if (!command) return fail(nvme::kKvInvalidKeySize);
  dispatch(connection, request, *command);
}

bool is_local_store(const nvme::Sqe& sqe) {
  const auto command = nvme::parse_kv(sqe);
  return command && command->opcode == KvOpcode::store && (command->options & nvme::kStoreLocal) != 0;
}

bool is_valid_in_capsule_store(const Target& target, const nvme::Sqe& sqe, std::uint32_t bytes) {
  if (sqe.opcode != static_cast<std::uint8_t>(KvOpcode::store)) return false;
  if (sqe.sgl.identifier != nvme::kSglInCapsule || sqe.sgl.length != bytes) return false;
  const auto command = nvme::parse_kv(sqe);
  return command && command->key.length > 0 && command->size == bytes &&
         bytes <= target.store().max_value_bytes();
}

void execute_read(Connection& connection, const BufferedCommand& read) {
  if (read.command.opcode == KvOpcode::list) return finish_list(connection, read);
  auto pending = connection.begin_pending(read.cid, read.buffer_bytes);
  if (!pending) return;
  auto done = [pending = std::move(*pending), read](Status status, const Value& value) {
    finish_retrieve(pending, read, status, value);
  };
  const bool unchecked = (read.command.options & nvme::kRetrieveUnchecked) != 0;
  connection.worker().access().get(read.command.key, unchecked ? ValueCheck::optional : ValueCheck::full,
                                   std::move(done));
}

void finish_store(Connection& connection, const BufferedCommand& store, Value value, bool in_capsule) {
  const auto& command = store.command;
  const auto lock = connection.block_close();
  auto pending = connection.begin_pending(store.cid, command.size, in_capsule ? 0 : command.size);
  if (!pending) return;
  // Capturing `store` keeps its buffer reservation alive until the value is written.
  auto done = [pending = std::move(*pending), store](Status status) {
    if (status == nvme::kSuccess) pending.worker->counters().bytes_in += store.command.size;
    pending.finish([&](Connection& origin) { origin.respond(pending.cid, status); });
  };
  AsyncStore& access = connection.worker().access();
  if (const MaxAge* const max_age = access.store().max_age()) {
    // The value would expire at once, so only its effect on an older value of the key remains.
    if (std::cmp_greater_equal(command.age_ms, max_age->served_age().count())) {
      return access.remove(command.key, [done = std::move(done)](Status status) {
        done(status == nvme::kKvKeyDoesNotExist ? nvme::kSuccess : status);
      });
    }
    value.accepted = max_age->now() - std::chrono::milliseconds(command.age_ms);
  }
  access.put(command.key, std::move(value), command.options, std::move(done));
}

}  // namespace akv::softcard
