#include "card/io_queue.hpp"

#include <algorithm>
#include <limits>
#include <system_error>
#include <utility>

#include "base/events.hpp"
#include "card/card_status.hpp"
#include "card/controller.hpp"
#include "card/nvme_card.hpp"
#include "nvme/kv.hpp"
#include "nvme/status.hpp"

namespace akv::card {
namespace {

constexpr std::uint32_t kConnectTag = kNoIndex;
// Store data prepared per dispatch. Preparing this much takes about one R2T round trip.
constexpr std::uint64_t kPrepareBatchBytes = std::uint64_t{256} << 10U;
// A timer that fires this late means that the worker thread was stalled.
constexpr std::chrono::milliseconds kStallThreshold{10};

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

IoResult from_status(IoOp op, nvme::Status status) noexcept {
  switch (nvme::status_code(status)) {
    case nvme::kKvKeyDoesNotExist:
      return {IoStatus::not_found, status, 0};
    case nvme::kKvKeyExists:
      return {IoStatus::key_exists, status, 0};
    case nvme::kCapacityExceeded:
      return {IoStatus::no_space, status, 0};
    case nvme::kKvInvalidValueSize:
      return {op == IoOp::store ? IoStatus::too_large : IoStatus::error, status, 0};
    default:
      return {IoStatus::error, status, 0};
  }
}

transport::QueuePairConfig transport_config(const NvmeCardConfig& config, const QueueParams& params) {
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
          .dhchap_secret = config.dhchap_secret,
          .dhchap_ctrl_secret = config.dhchap_ctrl_secret};
}

// `bytes` is the payload that the command transferred.
void count_completion(CardCounters& counters, IoOp op, IoStatus status, std::uint64_t bytes) noexcept {
  const bool ok = status == IoStatus::ok;
  if (status == IoStatus::error) counters.errors.add();
  if (op == IoOp::retrieve) {
    counters.retrieves.add();
    if (ok) counters.hits.add();
    counters.bytes_in.add(bytes);
  } else if (op == IoOp::store && ok) {
    counters.stores.add();
    counters.bytes_out.add(bytes);
  }
}

}  // namespace

NvmeIoQueue::NvmeIoQueue(NvmeCard& card, std::size_t worker)
    : card_(card),
      worker_(worker),
      reactor_(*card.workers[worker]),
      trackers_(card.config->queue_depth),
      dispatch_(reactor_, [this] { dispatch(); }) {}

bool NvmeIoQueue::ready() const noexcept {
  return state_ == State::open && card_.live_generation.load(std::memory_order_relaxed) == generation_;
}

std::chrono::microseconds NvmeIoQueue::round_trip() const noexcept {
  return card_.round_trip.load(std::memory_order_relaxed);
}

bool NvmeIoQueue::submit(IoRequest& request) noexcept {
  if (!ready() || trackers_.full() || inflight() >= info_.queue_depth) return false;
  const auto bytes = static_cast<std::uint32_t>(
      std::min<std::uint64_t>(request.bytes(), std::numeric_limits<std::uint32_t>::max()));
  const std::uint32_t index = trackers_.accept(request, reactor_.now() + card_.config->io_timeout, bytes);
  if (next_to_send_ == kNoIndex) next_to_send_ = index;
  counters_.inflight.add();
  reactor_.add_inflight(1);
  arm_timer();
  dispatch_.request();
  return true;
}

void NvmeIoQueue::open(const QueueParams& params) {
  generation_ = params.generation;
  qid_ = params.qid;
  info_ = params.info;
  driver_connects_ = params.attached.has_value();
  fault_ = CardFault::none;
  in_grace_ = false;
  state_ = State::connecting;
  const transport::QueuePairFactory make =
      params.attached ? params.attached->make_io_queue : transport::make_queue_pair;
  queue_pair_ = make(reactor_, transport_config(*card_.config, params), *this);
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
    fault_ = CardFault::refused;
    return queue_pair_->close("Connect of I/O queue " + std::to_string(qid_) +
                              " was refused: " + nvme::describe_status(status));
  }
  report_open();
}

void NvmeIoQueue::report_open() noexcept {
  state_ = State::open;
  card_.post(worker_, card_.owner,
             [card = card_.shared_from_this(), worker = worker_, generation = generation_] {
               card->controller->on_queue_open(worker, generation);
             });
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
  if (tracker.bytes > info_.max_value_bytes) {
    next_to_send_ = tracker.next;
    finish(index, {IoStatus::too_large, 0, 0});
    return true;
  }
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
  bytes_on_wire_ += tracker.bytes;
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
  return command;
}

void NvmeIoQueue::on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept {
  if (tag == kConnectTag || trackers_[tag].timed_out) return;
  trackers_[tag].request->arrived(bytes);
}

void NvmeIoQueue::on_response(std::uint32_t tag, const transport::Response& response) noexcept {
  if (tag == kConnectTag) return on_connected(response);
  Tracker& tracker = trackers_[tag];
  if (tracker.timed_out) {
    untrack(tag).released();
  } else {
    if (card_.strikes.load(std::memory_order_relaxed) != 0) card_.strikes.store(0, std::memory_order_relaxed);
    in_grace_ = false;
    bytes_on_wire_ -= tracker.bytes;
    const IoResult result = to_result(tracker, response);
    if (result.status == IoStatus::ok) {
      tracker.staged.copy_back(*tracker.request,
                               tracker.request->op == IoOp::list ? tracker.bytes : result.value_size);
    }
    record_fault(tracker, response, result);
    count_completion(
        counters_, tracker.request->op, result.status,
        tracker.request->op == IoOp::retrieve ? std::min(result.value_size, tracker.bytes) : tracker.bytes);
    finish(tag, result);
  }
  if (next_to_send_ != kNoIndex) dispatch_.request();
}

IoResult NvmeIoQueue::to_result(const Tracker& tracker, const transport::Response& response) const noexcept {
  const IoOp op = tracker.request->op;
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) return from_status(op, status);
  if (op != IoOp::retrieve) return {IoStatus::ok, 0, 0};
  // The C2HData SUCCESS flag replaces the CQE, so the value size in DW0 is unavailable.
  const std::uint32_t size = response.synthetic ? response.received.value_or(0) : response.cqe.dw0;
  // Without a byte count, a short transfer is left to the checksums of the value.
  if (response.received && *response.received != std::min(size, tracker.bytes)) {
    return {IoStatus::error, nvme::kDataTransferError, size};
  }
  return {IoStatus::ok, 0, size};
}

// Records the card fault, if any, that a completion indicates.
void NvmeIoQueue::record_fault(const Tracker& tracker, const transport::Response& response,
                               const IoResult& result) noexcept {
  const TimePoint now = reactor_.now();
  if (response.wrong_digest) {
    // Do not disconnect: a client can cause this by writing to its buffer during the transfer.
    card_.recent_fault.record(CardFault::wrong_digest, now);
  } else if (result.status == IoStatus::error) {
    const bool refused = response.cqe.status() != nvme::kSuccess;
    card_.recent_fault.record(refused ? CardFault::command_errors : CardFault::wrong_length, now);
  } else if (tracker.deadline - now < card_.config->io_timeout / 2) {
    card_.recent_fault.record(CardFault::slow, now);
  }
}

void NvmeIoQueue::report_corrupt() noexcept {
  card_.recent_fault.record(CardFault::corrupt_values, reactor_.now());
}

IoRequest& NvmeIoQueue::untrack(std::uint32_t index) noexcept {
  staging_.release(std::move(trackers_[index].staged));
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
// An unsent command is released immediately and is not a strike.
void NvmeIoQueue::time_out(std::uint32_t index, TimePoint now) noexcept {
  Tracker& tracker = trackers_[index];
  counters_.timeouts.add();
  card_.recent_fault.record(CardFault::slow, now);
  if (!tracker.sent) {
    next_to_send_ = tracker.next;
    return finish(index, {IoStatus::timeout, 0, 0});
  }
  const std::uint32_t limit = card_.config->io_timeout_strikes;
  const std::uint32_t strikes = card_.strikes.fetch_add(1, std::memory_order_relaxed) + 1;
  bytes_on_wire_ -= tracker.bytes;
  trackers_.quarantine(index, now + card_.config->io_timeout * limit);
  tracker.request->completed({IoStatus::timeout, 0, 0});
  if (strikes < limit) return request_abort(index);
  take_out_of_service(std::to_string(strikes) + " consecutive commands timed out after " +
                      std::to_string(card_.config->io_timeout.count()) + " ms");
}

// A successful Abort ends the quarantine early.
void NvmeIoQueue::request_abort(std::uint32_t index) noexcept {
  const auto cid = queue_pair_->command_id(index);
  if (!cid) return queue_pair_->abort(index);
  card_.post(worker_, card_.owner,
             [card = card_.shared_from_this(), worker = worker_, generation = generation_, cid = *cid] {
               card->controller->abort(worker, generation, cid);
             });
}

// Marks the card as hung for all workers immediately, without waiting for the controller's thread.
void NvmeIoQueue::take_out_of_service(const std::string& reason) noexcept {
  std::uint64_t expected_generation = generation_;
  card_.live_generation.compare_exchange_strong(expected_generation, 0);
  fault_ = CardFault::hung;
  if (!queue_pair_) return;
  state_ = State::closing;
  queue_pair_->close(reason);
}

void NvmeIoQueue::on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept {
  state_ = State::idle;
  if (cause != transport::DisconnectReason::requested) fault_ = to_card_fault(cause);
  std::uint64_t expected_generation = generation_;
  if (fault_ != CardFault::refused) card_.live_generation.compare_exchange_strong(expected_generation, 0);
  release_queue_pair();
  fail_all_requests();
  staging_ = {};
  if (close_done_) return std::exchange(close_done_, nullptr)();
  report_lost(reason);
}

// Destruction is deferred because the queue pair is on the call stack.
void NvmeIoQueue::release_queue_pair() noexcept {
  reactor_.defer([retired = std::move(queue_pair_)]() mutable { retired.reset(); });
  queue_pair_.reset();
}

// Call only after the connection is closed, when no buffer is referenced.
void NvmeIoQueue::fail_all_requests() noexcept {
  reactor_.cancel(std::exchange(timer_, 0));
  reactor_.cancel(std::exchange(dispatch_timer_, 0));
  next_to_send_ = kNoIndex;
  bytes_on_wire_ = 0;
  while (trackers_.pending.head != kNoIndex)
    finish(trackers_.pending.head, {IoStatus::disconnected, 0, 0});
  while (trackers_.quarantined.head != kNoIndex) {
    untrack(trackers_.quarantined.head).released();
  }
}

void NvmeIoQueue::report_lost(const std::string& reason) noexcept {
  card_.post(worker_, card_.owner,
             [card = card_.shared_from_this(), worker = worker_, generation = generation_, fault = fault_,
              reason] { card->controller->on_queue_lost(worker, generation, fault, reason); });
}

}  // namespace akv::card
