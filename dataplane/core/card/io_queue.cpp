#include "card/io_queue.hpp"

#include <algorithm>
#include <limits>
#include <system_error>
#include <utility>

#include "base/events.hpp"
#include "card/card_queue.hpp"
#include "card/card_status.hpp"
#include "card/controller.hpp"
#include "card/nvme_card.hpp"
#include "card/nvme_path.hpp"
#include "nvme/kv.hpp"
#include "nvme/status.hpp"

namespace akv::card {
namespace {

constexpr std::uint32_t kConnectTag = kNoIndex;
// Store data prepared per dispatch. Preparing this much takes about one R2T round trip.
constexpr std::uint64_t kPrepareBatchBytes = std::uint64_t{256} << 10U;
// A timer that fires this late means that the worker thread was stalled.
constexpr std::chrono::milliseconds kStallThreshold{10};
// Bytes that each command adds to its path's load, besides its data.
constexpr std::uint64_t kCommandLoad = 4096;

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

CommandKind kind_of(IoOp op) noexcept {
  if (op == IoOp::retrieve) return CommandKind::read;
  return op == IoOp::store || op == IoOp::remove ? CommandKind::write : CommandKind::lookup;
}

// A status that the command cannot have is an error. Otherwise "key exists" could repeat a PUT without end.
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

transport::QueuePairConfig transport_config(const NvmePath& path, const QueueParams& params) {
  const NvmeCardConfig& config = *path.card.config;
  return {.address = params.address,
          .connect_timeout = config.connect_timeout,
          .qid = params.qid,
          .cntlid = params.info.cntlid,
          .depth = params.info.queue_depth,
          .in_capsule_bytes = params.info.in_capsule_bytes,
          .max_sgl_descriptors = params.info.max_sgl_descriptors,
          .sgl_support = params.info.sgl_support,
          .header_digest = config.header_digest,
          .data_digest = config.data_digest,
          .authentication = path.authentication()};
}

}  // namespace

NvmeIoQueue::NvmeIoQueue(NvmePath& path, std::size_t worker)
    : path_(path),
      card_(path.card),
      card_queue_(*card_.queues[worker]),
      counters_(card_queue_.counters),
      worker_(worker),
      reactor_(*card_.workers[worker]),
      read_path_(card_, counters_),
      trackers_(card_.config->queue_depth),
      dispatch_(reactor_, [this] { dispatch(); }),
      link_(card_.config->slow_threshold, card_.config->io_timeout) {}

bool NvmeIoQueue::is_connected() const noexcept {
  return state_ == State::open && path_.live_attempt.load(std::memory_order_relaxed) == attempt_;
}

std::chrono::microseconds NvmeIoQueue::round_trip() const noexcept {
  return path_.round_trip.load(std::memory_order_relaxed);
}

// A path that has stopped answering thus gets no more commands, long before it is given up.
std::chrono::duration<double> NvmeIoQueue::expected_latency(IoOp op, std::uint64_t bytes) const noexcept {
  const TimePoint now = reactor_.now();
  const auto silence = accepted_ == 0 ? std::chrono::nanoseconds(0) : now - silent_since_;
  return std::max<std::chrono::duration<double>>(path_.load(op).expected_latency(kCommandLoad + bytes, now),
                                                 silence);
}

bool NvmeIoQueue::enqueue(IoRequest& request) noexcept {
  if (state_ != State::open || trackers_.full() || free_commands() == 0) return false;
  accept(request, reactor_.now() + card_.config->io_timeout);
  return true;
}

bool NvmeIoQueue::take_over(IoRequest& request, TimePoint deadline) noexcept {
  if (state_ != State::open || trackers_.full()) return false;
  accept(request, deadline).failed_over = true;
  return true;
}

Tracker& NvmeIoQueue::accept(IoRequest& request, TimePoint deadline) noexcept {
  const auto bytes = static_cast<std::uint32_t>(
      std::min<std::uint64_t>(request.bytes(), std::numeric_limits<std::uint32_t>::max()));
  const std::uint32_t index = trackers_.accept(request, deadline, bytes);
  Tracker& tracker = trackers_[index];
  if (next_to_send_ == kNoIndex) next_to_send_ = index;
  if (accepted_++ == 0) silent_since_ = reactor_.now();
  if (card_queue_.has_several_paths()) tracker.path_load = path_.load(request.op).add(kCommandLoad + bytes);
  link_.on_accepted(tracker, reactor_.now());
  counters_.inflight.add();
  reactor_.add_inflight(1);
  arm_timer();
  arm_sample_timer();
  dispatch_.request();
  return tracker;
}

void NvmeIoQueue::open(const QueueParams& params) {
  attempt_ = params.attempt;
  qid_ = params.qid;
  info_ = params.info;
  driver_connects_ = params.attached.has_value();
  fault_ = CardFault::none;
  in_grace_ = false;
  link_bytes_ = 0;
  state_ = State::connecting;
  const transport::QueuePairFactory make =
      params.attached ? params.attached->make_io_queue : card_.queue_pair_factory();
  queue_pair_ = read_path_.open(reactor_, info_, *this, [&](transport::QueuePairListener& listener) {
    return make(reactor_, transport_config(path_, params), listener);
  });
  queue_pair_->start();
}

void NvmeIoQueue::close(const std::string& reason, std::function<void()> done) noexcept {
  if (!queue_pair_) return done();
  close_done_ = std::move(done);
  state_ = State::closing;
  queue_pair_->close(reason);
}

void NvmeIoQueue::on_open() noexcept {
  staging_ = Staging(queue_pair_->dma_domain(), queue_pair_->max_vectors(), card_.config->max_inflight_bytes);
  if (driver_connects_) return report_open();
  connect_data_ = make_connect_data(card_.identity, info_.cntlid);
  const iovec vector{&connect_data_, sizeof connect_data_};
  transport::Command command;
  command.sqe = nvme::make_connect({.qid = qid_, .sqsize = static_cast<std::uint16_t>(info_.queue_depth)});
  command.direction = transport::Direction::host_to_controller;
  command.data = std::span(&vector, 1);
  command.must_be_in_capsule = true;
  // The queue cannot be full: this is its first command.
  [[maybe_unused]] const bool accepted = queue_pair_->submit(command, kConnectTag);
}

void NvmeIoQueue::on_connected(const transport::Response& response) noexcept {
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) {
    fault_ = connect_fault(status);
    return queue_pair_->close("Connect of I/O queue " + std::to_string(qid_) +
                              " was refused: " + nvme::describe_status(status));
  }
  report_open();
}

void NvmeIoQueue::report_open() noexcept {
  state_ = State::open;
  read_path_.on_connected(info_.cntlid, qid_);
  path_.post(card_.owner, [this, attempt = attempt_] { path_.controller->on_queue_open(worker_, attempt); });
}

// Sends queued requests up to max_inflight_bytes.
void NvmeIoQueue::dispatch() noexcept {
  if (state_ != State::open) return;
  std::uint64_t prepared = 0;
  while (next_to_send_ != kNoIndex && send_next(prepared)) {
    if (prepared >= kPrepareBatchBytes) {
      dispatch_later();
      break;
    }
  }
  if (queue_pair_) queue_pair_->flush();
}

// Yields to the reactor so that pending R2Ts are served before more commands are sent.
void NvmeIoQueue::dispatch_later() noexcept {
  if (dispatch_timer_ != 0 || next_to_send_ == kNoIndex) return;
  dispatch_timer_ = reactor_.call_after(std::chrono::nanoseconds(0), [this] {
    dispatch_timer_ = 0;
    dispatch();
  });
}

// Sends one request and adds its store payload size to `prepared`. Returns false if dispatch must stop.
bool NvmeIoQueue::send_next(std::uint64_t& prepared) noexcept {
  const std::uint32_t index = next_to_send_;
  Tracker& tracker = trackers_[index];
  const bool too_large = tracker.bytes > info_.max_value_bytes;
  if (too_large || tracker.request->withdrawn()) {
    next_to_send_ = tracker.next;
    finish(index, {too_large ? IoStatus::too_large : IoStatus::withdrawn, 0, 0});
    return true;
  }
  if (sent_ >= info_.queue_depth) return false;
  if (bytes_on_wire_ > 0 && bytes_on_wire_ + tracker.bytes > card_.config->max_inflight_bytes) return false;
  const bool store = tracker.request->op == IoOp::store;
  const bool uses_r2t = store && queue_pair_->reads_data_later(tracker.bytes);
  if (store && !uses_r2t) tracker.request->sending();
  if (!stage(tracker) || !queue_pair_->submit(command_for(tracker), index)) {
    next_to_send_ = tracker.next;
    finish(index, {IoStatus::error, 0, 0});
    return true;
  }
  tracker.sent = true;
  ++sent_;
  bytes_on_wire_ += tracker.bytes;
  tracker.sent_at = reactor_.now();
  tracker.overdue_at =
      tracker.sent_at +
      card_.config->slow_threshold * (kind_of(tracker.request->op) == CommandKind::lookup ? 1 : 2) +
      std::chrono::microseconds(1'000'000 * bytes_on_wire_ / card_.config->min_transfer_rate);
  next_to_send_ = tracker.next;
  if (store) prepared += tracker.bytes;
  return !uses_r2t || flush_then_prepare(tracker);
}

bool NvmeIoQueue::stage(Tracker& tracker) noexcept {
  try {
    tracker.staged = staging_.stage(*tracker.request);
  } catch (const std::system_error& error) {
    if (card_.recent_fault.at(reactor_.now()) != CardFault::local_error) {
      log_event(Level::error, "bounce_buffer_failed",
                {{"serial", card_.serial}, {"reason", error.what()}, {"fix", "raise the memlock limit"}});
    }
    card_.recent_fault.record(CardFault::local_error, reactor_.now());
    return false;
  }
  if (tracker.staged.bounced) counters_.bounce_copies.add();
  return true;
}

// Sends the capsule first, so that preparing the data overlaps the R2T round trip. The R2T cannot be
// processed until this callback returns. Returns false if the connection closed, which also completes the
// request.
bool NvmeIoQueue::flush_then_prepare(const Tracker& tracker) noexcept {
  queue_pair_->flush();
  if (state_ != State::open) return false;
  tracker.request->sending();
  return true;
}

transport::Command NvmeIoQueue::command_for(const Tracker& tracker) const noexcept {
  const IoRequest& request = *tracker.request;
  nvme::KvCommand kv;
  kv.opcode = opcode_of(request.op);
  kv.key = {request.key, request.key_bytes};
  if (request.op == IoOp::store) kv.options = request.store_options;
  transport::Command command;
  if (request.op == IoOp::store || request.op == IoOp::retrieve || request.op == IoOp::list) {
    kv.size = tracker.bytes;
    command.data = tracker.staged.data(request);
    command.direction = request.op == IoOp::store ? transport::Direction::host_to_controller
                                                  : transport::Direction::controller_to_host;
  }
  command.sqe = nvme::make_kv(kv, info_.nsid, {});
  read_path_.prepare(tracker, command);
  return command;
}

void NvmeIoQueue::on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept {
  if (tag == kConnectTag || trackers_[tag].timed_out) return;
  trackers_[tag].request->arrived(bytes);
}

void NvmeIoQueue::on_response(std::uint32_t tag, const transport::Response& response) noexcept {
  if (tag == kConnectTag) return on_connected(response);
  Tracker& tracker = trackers_[tag];
  note_progress();
  if (tracker.timed_out) {
    untrack(tag).released();
  } else {
    in_grace_ = false;
    bytes_on_wire_ -= tracker.bytes;
    const IoResult result = to_result(tracker, response);
    if (result.status == IoStatus::ok) {
      tracker.staged.copy_back(*tracker.request,
                               tracker.request->op == IoOp::list ? tracker.bytes : result.value_size);
    }
    link_.set_link(round_trip(), path_.link_clear_at.load(std::memory_order_relaxed));
    link_.on_answered(tracker, result.value_size, reactor_.now());
    if (tracker.path_load != 0 && tracker.bytes != 0 && result.status == IoStatus::ok) {
      path_.load(tracker.request->op)
          .on_transferred(tracker.path_load, reactor_.now() - tracker.sent_at, reactor_.now());
    }
    if (tracker.request != &link_) record_health(tracker, response, result);
    if (tracker.request != &link_ && !card_queue_.is_probe(tracker.request)) {
      if (tracker.request->op == IoOp::retrieve) record_read(tracker, response, result);
      count_completion(tracker, result);
      record_queueing(tracker);
    }
    finish(tag, result);
    ping_if_wanted();
  }
  if (next_to_send_ != kNoIndex) dispatch_.request();
}

void NvmeIoQueue::count_completion(const Tracker& tracker, const IoResult& result) noexcept {
  const IoOp op = tracker.request->op;
  const bool ok = result.status == IoStatus::ok;
  if (result.status == IoStatus::error) counters_.errors.add();
  if (op == IoOp::retrieve) {
    const std::uint32_t bytes = std::min(result.value_size, tracker.bytes);
    counters_.retrieves.add();
    if (ok) counters_.hits.add();
    counters_.bytes_in.add(bytes);
    bytes_in_.add(bytes);
  } else if (op == IoOp::store && ok) {
    counters_.stores.add();
    counters_.bytes_out.add(tracker.bytes);
    bytes_out_.add(tracker.bytes);
  } else if (op == IoOp::exist) {
    counters_.lookup_latency[latency_bucket(reactor_.now() - tracker.sent_at)].add();
  }
}

IoResult NvmeIoQueue::to_result(const Tracker& tracker, const transport::Response& response) const noexcept {
  const IoOp op = tracker.request->op;
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) return {from_status(*tracker.request, status), status, 0};
  if (op != IoOp::retrieve) return {IoStatus::ok, 0, 0};
  // The C2HData SUCCESS flag replaces the CQE, so the value size in DW0 is unavailable.
  const std::uint32_t size = response.synthetic ? response.received.value_or(0) : response.cqe.dw0;
  // Without a byte count, a short transfer is left to the checksums of the value.
  if (response.received && *response.received != std::min(size, tracker.bytes)) {
    return {IoStatus::error, nvme::kDataTransferError, size};
  }
  return {IoStatus::ok, 0, size, read_path_.is_unchecked(*tracker.request)};
}

void NvmeIoQueue::record_health(const Tracker& tracker, const transport::Response& response,
                                const IoResult& result) noexcept {
  const TimePoint now = reactor_.now();
  const IoOp op = tracker.request->op;
  if (result.status != IoStatus::error) {
    if (tracker.deadline - now < card_.config->io_timeout / 2)
      card_.recent_fault.record(CardFault::slow, now);
    if (op == IoOp::exist && now <= tracker.overdue_at) card_.health.on_lookup_progress({}, now);
    const bool used_drive = result.status == IoStatus::ok || result.status == IoStatus::no_space;
    return card_.health.on_success(used_drive ? kind_of(op) : CommandKind::lookup, now - tracker.sent_at,
                                   now <= tracker.overdue_at);
  }
  if (op == IoOp::retrieve && nvme::is_damaged_value(result.nvme_status)) return;  // see record_read()
  if (response.wrong_digest || nvme::status_code(result.nvme_status) == nvme::kTransientTransportError) {
    // A client can cause a digest error at either end, by writing to its buffer during the transfer.
    card_.recent_fault.record(CardFault::wrong_digest, now);
    card_.health.on_suspect(now);
  } else {
    const CardFault fault =
        response.cqe.status() != nvme::kSuccess ? CardFault::command_errors : CardFault::wrong_length;
    card_.recent_fault.record(fault, now);
    // A card is useful without List and Delete.
    if (op != IoOp::list && op != IoOp::remove)
      card_.health.on_error(kind_of(op), fault, nvme::describe_status(result.nvme_status), now);
  }
  card_queue_.schedule_probe();
}

void NvmeIoQueue::record_read(const Tracker& tracker, const transport::Response& response,
                              const IoResult& result) noexcept {
  if (response.source == transport::Source::card_after_drive_error) counters_.local_errors.add();
  if (nvme::is_damaged_value(result.nvme_status)) return card_queue_.record_read(/*damaged=*/true);
  if (result.status != IoStatus::ok) return;
  card_.recent_value_size.record(result.value_size, reactor_.now());
  read_path_.count(tracker, response.source, result.value_size);
  if (!result.unchecked) card_queue_.record_read(/*damaged=*/false);
}

void NvmeIoQueue::record_queueing(const Tracker& tracker) noexcept {
  if (tracker.bytes == 0) return;
  const auto wait = tracker.request->queued_for + link_.delay();
  counters_.queue_ns.add(static_cast<std::uint64_t>(wait.count()));
  if (wait >= link_.target())
    card_.health.on_queued(tracker.sent_at - tracker.request->queued_for, reactor_.now());
}

// A full queue refuses the ping, and takes it after the next completion. Pings pass an open breaker, so that
// a probe's wait for a slow link is excused like any other.
void NvmeIoQueue::ping_if_wanted() noexcept {
  const std::uint32_t oldest = trackers_.pending.head;
  if (oldest != kNoIndex && link_.wants_ping(trackers_[oldest], reactor_.now()))
    static_cast<void>(enqueue(link_));
}

void NvmeIoQueue::arm_sample_timer() noexcept {
  if (sample_timer_ != 0 || trackers_.pending.head == kNoIndex) return;
  const TimePoint now = reactor_.now();
  const TimePoint due =
      now + std::min<std::chrono::nanoseconds>(link_.target(), SlownessDetector::kSampleInterval);
  sample_timer_ = reactor_.call_at(due, [this, now, due] { sample(now, due); });
}

void NvmeIoQueue::sample(TimePoint armed, TimePoint due) noexcept {
  sample_timer_ = 0;
  arm_sample_timer();
  const TimePoint now = reactor_.now();
  if (state_ != State::open || trackers_.pending.head == kNoIndex) return;
  ping_if_wanted();
  const LinkStats stats = queue_pair_->link_stats();
  if (std::exchange(link_bytes_, stats.bytes) != stats.bytes) note_progress();
  const auto link_wait = link_.excuse_waits(trackers_, stats, now - armed, now);
  if (link_wait.count() != 0) card_.health.on_lookup_progress(link_wait, now);
  // A late timer blames nobody: this worker was stalled, and the answers may be waiting in the socket.
  if (now - due >= SlownessDetector::kSampleInterval / 2) return;
  if (give_up_if_silent(now)) return;
  PerKind<bool> reported;
  for (std::uint32_t index = trackers_.pending.head; index != next_to_send_; index = trackers_[index].next) {
    if (trackers_[index].request == &link_) continue;
    const CommandKind kind = kind_of(trackers_[index].request->op);
    if (trackers_[index].overdue_at <= due && !std::exchange(reported[kind], true))
      card_.health.on_overdue(kind, now);
  }
  if (card_.health.is_slow()) card_queue_.schedule_probe();
}

// Writes rarely to the path, whose cache line all workers share.
void NvmeIoQueue::note_progress() noexcept {
  silent_since_ = reactor_.now();
  if (silent_since_ - path_.heard_at.load(std::memory_order_relaxed) >= std::chrono::milliseconds(1))
    path_.heard_at.store(silent_since_, std::memory_order_relaxed);
}

// Keep Alives find a dead link quickly. A path that passes them but loses this connection's packets, as with
// a wrong MTU, is given up while its commands still have time for another. Returns true in that case.
bool NvmeIoQueue::give_up_if_silent(TimePoint now) noexcept {
  if (!card_queue_.has_alternative_to(path_)) return false;
  if (now - std::max(silent_since_, path_.heard_at.load()) >= card_.config->path_timeout / 4)
    card_.request_path_check();
  const Tracker& oldest = trackers_[trackers_.pending.head];
  const auto limit = card_.config->io_timeout / 2;
  // A command that two paths leave unanswered is the card's fault.
  if (oldest.failed_over || now - silent_since_ < limit || oldest.deadline - now > limit) return false;
  fault_ = CardFault::hung;
  state_ = State::closing;
  queue_pair_->close("silent for " + std::to_string(limit.count()) + " ms; check this path's link and MTU");
  return true;
}

IoRequest& NvmeIoQueue::untrack(std::uint32_t index) noexcept {
  Tracker& tracker = trackers_[index];
  link_.on_removed(tracker, reactor_.now());
  staging_.release(std::move(tracker.staged));
  if (tracker.path_load != 0) path_.load(tracker.request->op).remove(kCommandLoad + tracker.bytes);
  if (tracker.sent) --sent_;
  --accepted_;
  counters_.inflight.subtract(1);
  reactor_.add_inflight(-1);
  return trackers_.remove(index);
}

// Completes and releases a request that is not quarantined.
void NvmeIoQueue::finish(std::uint32_t index, const IoResult& result) noexcept {
  IoRequest& request = untrack(index);
  request.completed(result);
  request.released();
}

// Arms the timer for the earliest deadline, unless it is already set to fire sooner.
void NvmeIoQueue::arm_timer() noexcept {
  const TimePoint due = std::max(earliest_deadline(), grace_until_);
  if (due == TimePoint::max() || (timer_ != 0 && timer_due_ <= due)) return;
  reactor_.cancel(timer_);
  timer_due_ = due;
  timer_ = reactor_.call_at(due, [this] { on_timer(); });
}

TimePoint NvmeIoQueue::earliest_deadline() noexcept {
  TimePoint due = TimePoint::max();
  for (const std::uint32_t head : {trackers_.pending.head, trackers_.quarantined.head}) {
    if (head != kNoIndex) due = std::min(due, trackers_[head].deadline);
  }
  return due;
}

// Postpones timeouts after a local stall, because completions may be unread in the socket and the card is not
// at fault. The grace period is renewed only if a command has completed since. Returns true if it was
// granted.
bool NvmeIoQueue::start_stall_grace(TimePoint now) noexcept {
  const bool late = now - timer_due_ >= kStallThreshold && earliest_deadline() <= now;
  in_grace_ = late && !in_grace_;
  if (in_grace_) grace_until_ = now + card_.config->io_timeout / 4;
  return in_grace_;
}

void NvmeIoQueue::on_timer() noexcept {
  timer_ = 0;
  const TimePoint now = reactor_.now();
  if (start_stall_grace(now)) return arm_timer();
  while (trackers_.pending.head != kNoIndex && trackers_[trackers_.pending.head].deadline <= now) {
    time_out(trackers_.pending.head, now);
    if (state_ != State::open) return;
  }
  const std::uint32_t oldest = trackers_.quarantined.head;
  if (oldest != kNoIndex && trackers_[oldest].deadline <= now) {
    return take_out_of_service("a timed-out command never completed");
  }
  if (next_to_send_ != kNoIndex) dispatch_.request();
  arm_timer();
}

// A sent command counts as a strike, and its buffers are quarantined until it completes or the queue closes.
// An unsent command is released immediately. Neither it nor a ping is a strike.
void NvmeIoQueue::time_out(std::uint32_t index, TimePoint now) noexcept {
  Tracker& tracker = trackers_[index];
  const bool ping = tracker.request == &link_;
  if (!ping) counters_.timeouts.add();
  card_.recent_fault.record(CardFault::slow, now);
  if (!tracker.sent) {
    next_to_send_ = tracker.next;
    return finish(index, {IoStatus::timeout, 0, 0});
  }
  if (tracker.request->op == IoOp::exist && !ping)
    counters_.lookup_latency[latency_bucket(now - tracker.sent_at)].add();
  const std::uint32_t limit = card_.config->io_timeout_strikes;
  const bool struck_out = !ping && card_.health.on_timeout(kind_of(tracker.request->op));
  // The next probe has to wait for this one's buffers, and closing the connection frees them.
  const bool failed_readmission = card_queue_.is_probe(tracker.request) && card_.health.is_open();
  bytes_on_wire_ -= tracker.bytes;
  trackers_.quarantine(index, now + card_.config->io_timeout * limit);
  tracker.request->completed({IoStatus::timeout, 0, 0});
  if (!struck_out && !failed_readmission) return request_abort(index);
  take_out_of_service((failed_readmission ? "a probe" : std::to_string(limit) + " consecutive commands") +
                      " timed out after " + std::to_string(card_.config->io_timeout.count()) + " ms");
}

// A successful Abort ends the quarantine early.
void NvmeIoQueue::request_abort(std::uint32_t index) noexcept {
  const auto cid = queue_pair_->command_id(index);
  if (!cid) return queue_pair_->abort(index);
  path_.post(card_.owner,
             [this, attempt = attempt_, cid = *cid] { path_.controller->abort(worker_, attempt, cid); });
}

// Marks the card as hung for all workers immediately, without waiting for the controller's thread.
void NvmeIoQueue::take_out_of_service(const std::string& reason) noexcept {
  std::uint64_t expected_attempt = attempt_;
  path_.live_attempt.compare_exchange_strong(expected_attempt, 0);
  fault_ = CardFault::hung;
  card_.health.open(fault_, reason, reactor_.now());
  if (card_queue_.has_alternative_to(path_))
    path_.post(card_.owner, [this, reason] { card_.fail_paths(CardFault::hung, reason); });
  if (!queue_pair_) return;
  state_ = State::closing;
  queue_pair_->close(reason);
}

void NvmeIoQueue::on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept {
  state_ = State::idle;
  if (cause != transport::DisconnectReason::requested) fault_ = to_card_fault(cause);
  std::uint64_t expected_attempt = attempt_;
  const bool first_to_notice =
      fault_ != CardFault::refused && path_.live_attempt.compare_exchange_strong(expected_attempt, 0);
  release_queue_pair();
  detach_local_reads();
  fail_over_requests();
  // A card that drops its connection instead of answering would otherwise return after every reconnect.
  const bool dropped = fault_ != CardFault::none && fault_ != CardFault::local_error;
  if (first_to_notice && dropped && trackers_.pending.head != kNoIndex)
    card_.health.on_error(kind_of(trackers_[trackers_.pending.head].request->op), fault_, reason,
                          reactor_.now());
  fail_all_requests();
  staging_ = {};
  card_queue_.schedule_probe();
  if (close_done_) return std::exchange(close_done_, nullptr)();
  report_lost(reason);
}

// Destruction is deferred because the queue pair is on the call stack.
void NvmeIoQueue::release_queue_pair() noexcept {
  reactor_.defer([retired = std::move(queue_pair_)]() mutable { retired.reset(); });
  queue_pair_.reset();
}

// These requests cannot move to another path, and the reconnect must not wait for their drive.
void NvmeIoQueue::detach_local_reads() noexcept {
  for (std::uint32_t index = 0; index < card_.config->queue_depth; ++index) {
    if (!read_path_.is_reading(index)) continue;
    const bool timed_out = trackers_[index].timed_out;
    IoRequest& request = untrack(index);
    if (!timed_out) request.completed({IoStatus::disconnected, 0, 0});
    read_path_.release_after_read(index, request);
  }
  read_path_.on_closed();
}

// Call this and the next only after the connection is closed, when no buffer is referenced.
void NvmeIoQueue::fail_over_requests() noexcept {
  for (std::uint32_t index = trackers_.pending.head; index != kNoIndex;) {
    const Tracker& tracker = trackers_[index];
    const std::uint32_t current = std::exchange(index, tracker.next);
    if (tracker.request == &link_) {
      finish(current, {IoStatus::disconnected, 0, 0});
    } else if (card_queue_.fail_over(*tracker.request, tracker.deadline)) {
      untrack(current).restarted();
    }
  }
}

void NvmeIoQueue::fail_all_requests() noexcept {
  for (TimerId* const timer : {&timer_, &dispatch_timer_, &sample_timer_})
    reactor_.cancel(std::exchange(*timer, 0));
  next_to_send_ = kNoIndex;
  bytes_on_wire_ = 0;
  while (trackers_.pending.head != kNoIndex)
    finish(trackers_.pending.head, {IoStatus::disconnected, 0, 0});
  while (trackers_.quarantined.head != kNoIndex) {
    untrack(trackers_.quarantined.head).released();
  }
}

void NvmeIoQueue::report_lost(const std::string& reason) noexcept {
  path_.post(card_.owner, [this, attempt = attempt_, fault = fault_, reason] {
    path_.controller->on_queue_lost(worker_, attempt, fault, reason);
  });
}

}  // namespace akv::card
