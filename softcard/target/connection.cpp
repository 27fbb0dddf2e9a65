#include "softcard/target/connection.hpp"

#include <cstring>
#include <exception>
#include <new>
#include <utility>

#include "nvme/connect.hpp"
#include "nvme/value_age.hpp"
#include "softcard/target/commands.hpp"
#include "softcard/target/controller.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint16_t kInvalidCidBit = 0x8000;  // flipped by the wrong-id fault
// A connection starts no new command while its pending commands and responses use more memory than this.
// The limit exceeds two values of the default maximum size, so that a gateway's reads do not block its
// lookups.
constexpr std::uint64_t kMaxIoBytes = std::uint64_t{36} << 20U;
constexpr std::uint64_t kMaxAdminBytes = std::uint64_t{16} << 10U;  // also applies during the handshake
// Memory charged for each pending command, so that a host's memory quota also limits how many of its commands
// can be queued in the store.
constexpr std::uint64_t kCommandBytes = 4096;
// While other connections wait for a connection's buffer memory, the connection is dropped unless it
// transfers kMinProgressBytes within stall_timeout / kContendedTimeoutDivisor. That time is one second by
// default, well before the waiting commands time out at their gateways.
constexpr std::uint64_t kMinProgressBytes = std::uint64_t{64} << 10U;
constexpr int kContendedTimeoutDivisor = 30;

Payload corrupted_copy(const Payload& data) {
  if (data.bytes.empty()) return data;
  auto copy = allocate_bytes(data.bytes.size());
  std::memcpy(copy.get(), data.bytes.data(), data.bytes.size());
  const std::span<std::byte> bytes(copy.get(), data.bytes.size());
  bytes[bytes.size() / 2] ^= std::byte{1};
  return {.owner = std::move(copy), .bytes = bytes, .reservation = data.reservation};
}

}  // namespace

Connection::Connection(Target& target, std::uint64_t id, std::shared_ptr<Peer> peer)
    : target_(target),
      worker_(&target.main_worker()),
      id_(id),
      peer_(std::move(peer)),
      accounts_{.reads = {target.budgets().reads, {peer_, &peer_->buffer_bytes.reads}, *this},
                .transfers = {target.budgets().transfers, {peer_, &peer_->buffer_bytes.transfers}, *this},
                .capsules = {target.budgets().capsules, {peer_, &peer_->buffer_bytes.capsules}, *this}},
      resume_task_(std::make_unique<DeferredTask>(reactor(), [this] { resume(); })),
      phase_deadline_(Clock::now() + target.config().handshake_timeout) {}

Reactor& Connection::reactor() const noexcept {
  return worker_->reactor();
}

void Connection::move_to(Worker& worker) {
  leave_reactor();
  stop_waiting();
  resume_task_.reset();
  worker_->remove(id_);
  worker_ = &worker;
  worker.post([this] {
    try {
      join_reactor();  // must come first, so that the close() below uses this thread's reactor
      resume_task_ = std::make_unique<DeferredTask>(reactor(), [this] { resume(); });
      worker_->add(*this);
    } catch (const std::exception& error) {  // out of memory or epoll watches
      return close(error.what());
    }
    resume();
  });
}

bool Connection::may_connect() {
  refused_ = refused_ || !target_.has_slot_for(*this);
  return !refused_;
}

void Connection::establish() {
  if (established_ || !authenticated()) return;
  if (!target_.take_slot(*this)) return close("connection limit");
  established_ = true;
  peer_->handshake_time.release(handshake_nanoseconds_);
}

void Connection::charge_handshake(std::chrono::nanoseconds time) noexcept {
  handshake_nanoseconds_ += static_cast<std::uint64_t>(time.count());
  peer_->handshake_time.charge(static_cast<std::uint64_t>(time.count()));
}

void Connection::set_transport_bytes(std::uint64_t bytes) {
  if (phase_ == Phase::closed) return;
  const auto before = std::exchange(transport_bytes_, bytes);
  if (bytes > before) peer_->memory.charge(bytes - before);
  if (bytes < before) peer_->memory.release(before - bytes);
}

// Established admin queues and key exchanges in progress are exempt from the host's quotas, so the host's
// other connections never delay a Keep Alive or a started key exchange.
bool Connection::must_wait(bool resuming) {
  const bool io = established_ && qid_ != 0;
  const auto limit = (io ? kMaxIoBytes : kMaxAdminBytes) / (resuming ? 2 : 1);
  if (transport_bytes_ + pending_bytes_ + delayed_bytes_ > limit) return true;
  if (io) return peer_->memory.wait(*this) || peer_->list_time.wait(*this);
  return !established_ && handshake_nanoseconds_ == 0 && peer_->handshake_time.wait(*this);
}

void Connection::attach(std::shared_ptr<Controller> controller, std::uint16_t qid, std::uint16_t entries,
                        bool sq_flow_control) {
  controller_ = std::move(controller);
  qid_ = qid;
  entries_ = entries;
  sqhd_ = static_cast<std::uint16_t>(1U % entries_);
  sq_flow_control_ = sq_flow_control;
  phase_ = Phase::live;
}

// The timeout grows with the transfer size, to tolerate slow networks.
std::chrono::milliseconds Connection::transfer_timeout(std::uint64_t bytes) const {
  return target_.config().stall_timeout * static_cast<std::int64_t>(1 + (bytes >> 20U));
}

void Connection::check_deadlines(TimePoint now) {
  if (phase_ == Phase::closed) return;
  if ((phase_ != Phase::live || !authenticated()) && now > phase_deadline_) {
    return close(phase_ == Phase::terminating ? "terminated" : "handshake timed out");
  }
  if (transfers_.has_expired(now)) return close("timed out receiving a value");
  if (check_stall()) {
    target_.count_stall(*this);
    return drop();
  }
  check_transport_deadlines(now);
}

// Returns true if the host has stalled for too long while other connections wait for this connection's buffer
// memory. The duration is measured by counting calls instead of reading the clock, so that a suspension of
// the card's process does not count as a stall of the host.
bool Connection::check_stall() {
  const bool delays_others =
      waits_for_host() && (accounts_.reads.delays_others() || accounts_.transfers.delays_others() ||
                           accounts_.capsules.delays_others());
  if (!delays_others) {
    stalled_checks_ = 0;
    return false;
  }
  if (const auto moved = moved_bytes(); moved >= moved_before_stall_ + kMinProgressBytes) {
    moved_before_stall_ = moved;
    stalled_checks_ = 0;
  }
  const auto stalled_for = stalled_checks_ * kDeadlineCheckInterval;
  ++stalled_checks_;
  return stalled_for > target_.config().stall_timeout / kContendedTimeoutDivisor;
}

void Connection::close(std::string_view reason) noexcept {
  if (std::exchange(phase_, Phase::closed) == Phase::closed) return;
  set_closing();
  target_.connection_closed(*this, reason);
  close_transport();
  local_host_.reset();
  for (const auto timer : delayed_)
    reactor().cancel(timer);
  delayed_.clear();
  stop_waiting();
  transfers_ = {};
  peer_->memory.release(std::exchange(transport_bytes_, 0));
  // Destruction is deferred because a method of this connection is on the call stack.
  reactor().defer([this] {
    resume_task_.reset();
    worker_->remove(id_);
    target_.destroy(id_);
  });
}

void Connection::set_closing() noexcept {
  const auto lock = block_close();
  closing_ = true;
}

bool Connection::has_ended() {
  const auto lock = block_close();
  return closing_ || host_has_disconnected();
}

void Connection::request_close() {
  set_closing();
  worker_->post([worker = worker_, id = id_] {
    if (auto* const connection = worker->find(id)) connection->close("closed by the card");
  });
}

void Connection::execute(Request request) {
  if (closing_) return close("closed by the card");
  // Take the source before anything can fail the command, so that the next command gets the next source.
  if (local_host_ && is_local_store(request.sqe)) request.source = local_host_->take_source();
  if (established_) controller_->last_command.store(reactor().now(), std::memory_order_relaxed);
  const auto op = fault_op_of(request.sqe, qid_ == 0);
  if (const auto fault = op ? target_.faults().take(*op) : std::nullopt) return inject_fault(*fault, request);
  dispatch(request);
}

void Connection::inject_fault(const Fault& fault, const Request& request) {
  ++worker_->counters().faults;
  switch (fault.kind) {
    case FaultKind::delay:
      return dispatch_after(fault.delay, request);
    case FaultKind::error:
      return respond(request.sqe.cid, fault.status);
    case FaultKind::drop:
      return drop();
    case FaultKind::half_close:
      return begin_termination(target_.config().stall_timeout);
    case FaultKind::corrupt:
    case FaultKind::wrong_id:
    case FaultKind::short_data:
    case FaultKind::bad_digest:
      response_faults_[request.sqe.cid] = fault.kind;
      return dispatch(request);
    case FaultKind::hang:
    case FaultKind::torn:
      return;
  }
}

void Connection::dispatch_after(std::chrono::milliseconds delay, const Request& request) {
  const auto timer = std::make_shared<TimerId>(0);
  delayed_bytes_ += request.view().size();
  *timer = reactor().call_after(delay, [this, timer, request] {
    delayed_.erase(*timer);
    delayed_bytes_ -= request.view().size();
    try {
      dispatch(request);
    } catch (const std::bad_alloc&) {
      return close("out of memory");
    }
    flush();
  });
  delayed_.insert(*timer);
}

void Connection::begin_termination(std::chrono::milliseconds timeout) {
  phase_ = Phase::terminating;
  phase_deadline_ = reactor().now() + timeout;
}

void Connection::dispatch(const Request& request) {
  const auto cid = request.sqe.cid;
  const bool waiting = waiting_reads_.contains_cid(cid) || waiting_stores_.contains_cid(cid);
  if (waiting || transfers_.contains_cid(cid) || pending_.contains(cid))
    return respond(cid, nvme::dnr(nvme::kCommandIdConflict));
  if (!authenticated()) {
    execute_authentication(*this, request);
  } else if (controller_ != nullptr && qid_ == 0) {
    execute_admin(*this, request);
  } else if (controller_ != nullptr) {
    execute_io(*this, request);
  } else {
    execute_unconnected(*this, request);
  }
}

std::optional<FaultKind> Connection::take_response_fault(std::uint16_t cid) {
  if (response_faults_.empty()) return std::nullopt;
  const auto fault = response_faults_.extract(cid);
  return fault.empty() ? std::nullopt : std::optional(fault.mapped());
}

void Connection::respond(std::uint16_t cid, nvme::Status status, std::uint64_t result) {
  complete(cid, status, result, {});
}

void Connection::respond_data(std::uint16_t cid, Payload data, std::uint64_t result, CardTime accepted) {
  complete(cid, nvme::kSuccess, result, std::move(data), accepted);
}

void Connection::complete(std::uint16_t cid, nvme::Status status, std::uint64_t result, Payload data,
                          CardTime accepted) {
  if (!is_open()) return;
  const auto fault = take_response_fault(cid);
  if (fault == FaultKind::short_data) data.bytes = data.bytes.first(data.bytes.size() / 2);
  if (fault == FaultKind::corrupt || fault == FaultKind::bad_digest) data = corrupted_copy(data);
  nvme::Cqe cqe;  // SQID stays 0, because the field is reserved in NVMe over Fabrics
  cqe.set_result64(result);
  cqe.sqhd = sq_head();
  cqe.cid = fault == FaultKind::wrong_id ? cid ^ kInvalidCidBit : cid;
  cqe.set_status(status);
  if (const MaxAge* const max_age = target_.store().max_age(); max_age != nullptr && accepted != kUnknownTime)
    nvme::set_retrieved_age(cqe, max_age->age_of(accepted));
  send({.cid = cid, .cqe = cqe, .data = std::move(data), .bad_digest = fault == FaultKind::bad_digest});
}

// Returns the number of commands in progress, which the host must keep within the size of its queue.
std::size_t Connection::outstanding() const noexcept {
  return waiting_reads_.size() + waiting_stores_.size() + transfers_.size() + pending_.size();
}

void Connection::add_local_host(Lender& lender, std::shared_ptr<UniqueFd> socket,
                                const nvme::Token& card_proof) {
  try {
    if (is_open())
      local_host_ =
          std::make_unique<LocalHost>(*worker_, lender, target_.copier(), std::move(socket), card_proof);
  } catch (const std::exception& error) {  // out of descriptors, memory or epoll watches
    target_.count_refused_reader(error.what());
  }
}

// No record is lent to a command with an injected response fault, because the fault needs the data to pass
// through the card.
bool Connection::lend(std::uint16_t cid, const nvme::KvCommand& command) {
  if (!local_host_ || response_faults_.contains(cid)) return false;
  const auto place = local_host_->lend(command.key, command.size);
  if (!place) return false;
  ++worker_->counters().retrieves_lent;
  worker_->counters().bytes_out += place->value_bytes;
  complete(cid, nvme::kKvValueLent, place->encode(), {}, place->accepted);
  return true;
}

void Connection::begin_read(const BufferedCommand& read) {
  if (outstanding() >= entries_) return on_queue_overrun();
  waiting_reads_.push(read);
  start_waiting_commands();
}

void Connection::begin_store(const BufferedCommand& store) {
  if (outstanding() >= entries_) return on_queue_overrun();
  waiting_stores_.push(store);
  start_waiting_commands();
}

bool Connection::abort_waiting_store(std::uint16_t cid) {
  if (!waiting_stores_.cancel(cid)) return false;
  respond(cid, nvme::kAbortRequested);
  resume_task_->request();
  return true;
}

std::optional<PendingCommand> Connection::begin_pending(std::uint16_t cid, std::uint64_t bytes,
                                                        std::uint64_t fetched) {
  // Start no command on a closing connection. A Store that arrives after a controller reset could overwrite
  // the result of the host's later commands.
  if (closing_) {
    close("closed by the card");
    return std::nullopt;
  }
  if (outstanding() >= entries_) {
    on_queue_overrun();
    return std::nullopt;
  }
  pending_.emplace(cid, bytes - fetched);
  pending_bytes_ += bytes - fetched;
  peer_->memory.charge(bytes + kCommandBytes);
  return PendingCommand{
      .worker = worker_, .peer = peer_, .connection = id_, .charged = bytes + kCommandBytes, .cid = cid};
}

Connection* PendingCommand::release() const noexcept {
  peer->memory.release(charged);
  auto* const origin = worker->find(connection);
  if (origin == nullptr) return nullptr;
  origin->pending_bytes_ -= origin->pending_.extract(cid).mapped();
  origin->resume_task_->request();
  return origin;
}

void Connection::wake() {
  worker_->post([worker = worker_, id = id_] {
    if (auto* const connection = worker->find(id)) connection->resume_task_->request();
  });
}

void Connection::stop_waiting() noexcept {
  for (auto* const account : {&accounts_.reads, &accounts_.transfers, &accounts_.capsules})
    account->cancel();
  for (auto* const quota : {&peer_->memory, &peer_->handshake_time, &peer_->list_time})
    quota->cancel(*this);
}

void Connection::resume() noexcept {
  try {
    start_waiting_commands();
    flush();
  } catch (const std::bad_alloc&) {
    close("out of memory");
  }
}

void Connection::start_waiting_commands() {
  while (is_open() && !peer_->list_time.wait(*this)) {
    if (const auto store = waiting_stores_.pop()) {
      start_transfer(*store);
    } else if (const auto read = waiting_reads_.pop()) {
      execute_read(*this, *read);
    } else {
      return;
    }
  }
}

void Connection::start_transfer(const BufferedCommand& store) {
  if (store.source) return execute_local_store(*this, store);
  const auto deadline = reactor().now() + transfer_timeout(store.buffer_bytes);
  const auto tag = transfers_.start({store, target_.store().allocate(store.buffer_bytes), deadline});
  fetch_value(tag, *transfers_.find(tag));
}

void Connection::finish_transfer(std::uint16_t tag) {
  const auto done = transfers_.finish(tag);
  if (done.digest_failed) return respond(done.cid, nvme::kTransientTransportError);
  Value value{.bytes = done.bytes, .size = done.command.size};
  if (done.crc) value.crc = done.crc->value();
  finish_store(*this, done, std::move(value), /*in_capsule=*/false);
}

}  // namespace akv::softcard
