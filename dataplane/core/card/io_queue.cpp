#include "card/io_queue.hpp"

#include <algorithm>
#include <limits>
#include <utility>

#include "card/card_queue.hpp"
#include "card/card_status.hpp"
#include "card/controller.hpp"
#include "card/kv_command.hpp"
#include "card/nvme_card.hpp"
#include "card/nvme_path.hpp"
#include "nvme/status.hpp"
#include "nvme/value_age.hpp"

namespace akv::card {
namespace {

constexpr std::uint32_t kConnectTag = kNoIndex;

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
          .authentication = path.authentication(),
          .tls = params.tls};
}

// The card has measured the age at some time after the command was sent, so the result is never too late.
BootTime accepted_at(const Tracker& tracker, const transport::Response& response) noexcept {
  return boot_now() - (monotonic_now() - tracker.sent_at) - nvme::retrieved_age(response.cqe);
}

}  // namespace

NvmeIoQueue::NvmeIoQueue(NvmePath& path, std::size_t worker)
    : path_(path),
      card_(path.card),
      card_queue_(*card_.queues[worker]),
      counters_(card_queue_.counters),
      worker_(worker),
      reactor_(*card_.workers[worker]),
      local_path_(card_, counters_),
      trackers_(card_.config->queue_depth),
      dispatcher_(card_, worker, trackers_, local_path_,
                  [this](std::uint32_t index, IoStatus status) { finish(index, {status, 0, 0}); }),
      deadlines_(reactor_, trackers_, card_.config->io_timeout, [this] { expire(); }),
      monitor_(path, worker, trackers_,
               {.send_ping = [this](IoRequest& ping) { static_cast<void>(enqueue(ping)); },
                .close_connection = [this](const std::string& reason) { close_as_hung(reason); }}),
      outcomes_(card_, worker, monitor_.link(), local_path_) {}

bool NvmeIoQueue::is_connected() const noexcept {
  return state_ == State::open && path_.live_attempt.load(std::memory_order_relaxed) == attempt_;
}

std::chrono::microseconds NvmeIoQueue::round_trip() const noexcept {
  return path_.round_trip.load(std::memory_order_relaxed);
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
  Tracker& tracker = trackers_[trackers_.accept(request, deadline, bytes)];
  counters_.inflight.add();
  reactor_.add_inflight(1);
  deadlines_.arm();
  monitor_.on_accepted(tracker);
  dispatcher_.schedule();
  return tracker;
}

void NvmeIoQueue::open(const QueueParams& params) {
  attempt_ = params.attempt;
  qid_ = params.qid;
  info_ = params.info;
  driver_connects_ = params.attached.has_value();
  fault_ = CardFault::none;
  state_ = State::connecting;
  const transport::QueuePairFactory make =
      params.attached ? params.attached->make_io_queue : card_.queue_pair_factory();
  queue_pair_ = local_path_.open(reactor_, info_, *this, [&](transport::QueuePairListener& listener) {
    return make(reactor_, transport_config(path_, params), listener);
  });
  queue_pair_->start();
}

void NvmeIoQueue::close(const std::string& reason, std::function<void()> done) noexcept {
  if (!queue_pair_) return done();
  close_done_ = std::move(done);
  stop_sending(State::closing);
  queue_pair_->close(reason);
}

void NvmeIoQueue::on_open() noexcept {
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
  dispatcher_.start(*queue_pair_, info_);
  monitor_.start(*queue_pair_);
  local_path_.on_connected(info_.cntlid, qid_);
  path_.post(card_.owner, [this, attempt = attempt_] { path_.controller->on_queue_open(worker_, attempt); });
}

void NvmeIoQueue::on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept {
  if (tag == kConnectTag || trackers_[tag].timed_out) return;
  trackers_[tag].request->arrived(bytes);
}

void NvmeIoQueue::on_response(std::uint32_t tag, const transport::Response& response) noexcept {
  if (tag == kConnectTag) return on_connected(response);
  Tracker& tracker = trackers_[tag];
  monitor_.note_progress();
  if (tracker.timed_out) {
    local_path_.release(tag, untrack(tag));
  } else {
    deadlines_.on_answered();
    IoResult result = to_result(tracker, response, local_path_.is_unchecked(*tracker.request));
    if (result.status == IoStatus::ok) {
      tracker.staged.copy_back(*tracker.request,
                               tracker.request->op == IoOp::list ? tracker.bytes : result.value_size);
      if (card_.config->max_age.count() != 0 && tracker.request->op == IoOp::retrieve)
        result.accepted = accepted_at(tracker, response);
    }
    monitor_.on_answered(tracker, result);
    outcomes_.on_answered(tracker, response, result);
    finish(tag, result);
    monitor_.ping_if_wanted();
  }
  dispatcher_.schedule();
}

IoRequest& NvmeIoQueue::untrack(std::uint32_t index) noexcept {
  Tracker& tracker = trackers_[index];
  monitor_.on_removed(tracker);
  dispatcher_.unstage(tracker);
  counters_.inflight.subtract(1);
  reactor_.add_inflight(-1);
  return trackers_.remove(index);
}

// Completes and releases a request. The request must not be on the `quarantined` list.
void NvmeIoQueue::finish(std::uint32_t index, const IoResult& result) noexcept {
  IoRequest& request = untrack(index);
  request.completed(result);
  local_path_.release(index, request);
}

void NvmeIoQueue::expire() noexcept {
  const TimePoint now = reactor_.now();
  while (trackers_.pending.head != kNoIndex && trackers_[trackers_.pending.head].deadline <= now) {
    time_out(trackers_.pending.head, now);
    if (state_ != State::open) return;
  }
  const std::uint32_t oldest = trackers_.quarantined.head;
  if (oldest != kNoIndex && trackers_[oldest].deadline <= now) {
    return take_out_of_service("a timed-out command never completed");
  }
  dispatcher_.schedule();
  deadlines_.arm();
}

// Completes a request with IoStatus::timeout. If its command was sent, the request is quarantined: its
// buffers are not released until the card answers or the queue closes.
void NvmeIoQueue::time_out(std::uint32_t index, TimePoint now) noexcept {
  const Tracker& tracker = trackers_[index];
  const auto card_failure = outcomes_.on_timeout(tracker);
  if (!tracker.sent) return finish(index, {IoStatus::timeout, 0, 0});
  trackers_.quarantine(index, now + card_.config->io_timeout * card_.config->io_timeout_strikes);
  tracker.request->completed({IoStatus::timeout, 0, 0});
  if (card_failure) return take_out_of_service(*card_failure);
  request_abort(index);
}

// Requests an Abort of a timed-out command. If the Abort succeeds, the command's buffers leave quarantine
// early.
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
  card_.health.open(CardFault::hung, reason, reactor_.now());
  if (card_queue_.has_alternative_to(path_))
    path_.post(card_.owner, [this, reason] { card_.fail_paths(CardFault::hung, reason); });
  close_as_hung(reason);
}

void NvmeIoQueue::close_as_hung(const std::string& reason) noexcept {
  fault_ = CardFault::hung;
  if (!queue_pair_) return;
  stop_sending(State::closing);
  queue_pair_->close(reason);
}

// Stops sending commands. Request deadlines keep running, because a transport may take long to close.
void NvmeIoQueue::stop_sending(State next) noexcept {
  state_ = next;
  dispatcher_.stop();
  monitor_.stop();
}

void NvmeIoQueue::on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept {
  stop_sending(State::idle);
  if (cause != transport::DisconnectReason::requested) fault_ = to_card_fault(cause);
  std::uint64_t expected_attempt = attempt_;
  const bool first_to_notice =
      fault_ != CardFault::refused && path_.live_attempt.compare_exchange_strong(expected_attempt, 0);
  // Destruction is deferred because the queue pair is on the call stack.
  reactor_.defer([retired = std::exchange(queue_pair_, nullptr)]() mutable { retired.reset(); });
  detach_local_io();
  fail_over_requests();
  // Count a connection that was lost with commands pending as an error for the circuit breaker. Otherwise a
  // card that drops connections instead of answering would return to service after every reconnect.
  const bool dropped = fault_ != CardFault::none && fault_ != CardFault::local_error;
  if (first_to_notice && dropped && trackers_.pending.head != kNoIndex)
    card_.health.on_error(kind_of(trackers_[trackers_.pending.head].request->op), fault_, reason,
                          reactor_.now());
  fail_all_requests();
  dispatcher_.free_buffers();
  card_queue_.schedule_probe();
  if (close_done_) return std::exchange(close_done_, nullptr)();
  report_lost(reason);
}

// Fails and detaches the requests whose buffers a drive or the card may still access. Such requests cannot
// move to another path, and the reconnect must not wait for them.
void NvmeIoQueue::detach_local_io() noexcept {
  for (std::uint32_t index = 0; index < card_.config->queue_depth; ++index) {
    if (!local_path_.is_in_use(index)) continue;
    if (trackers_[index].timed_out) {
      local_path_.release(index, untrack(index));
    } else {
      finish(index, {IoStatus::disconnected, 0, 0});
    }
  }
  local_path_.on_closed();
}

// Moves pending requests to other paths where possible. Call this function and fail_all_requests() only after
// the connection has closed, when the transport no longer references any buffer.
void NvmeIoQueue::fail_over_requests() noexcept {
  for (std::uint32_t index = trackers_.pending.head; index != kNoIndex;) {
    const Tracker& tracker = trackers_[index];
    const std::uint32_t current = std::exchange(index, tracker.next);
    if (tracker.request == &monitor_.link()) {
      finish(current, {IoStatus::disconnected, 0, 0});
    } else if (card_queue_.fail_over(*tracker.request, tracker.deadline)) {
      untrack(current).restarted();
    }
  }
}

void NvmeIoQueue::fail_all_requests() noexcept {
  deadlines_.stop();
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
