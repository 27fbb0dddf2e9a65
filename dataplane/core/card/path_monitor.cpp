#include "card/path_monitor.hpp"

#include <algorithm>
#include <utility>

#include "card/card_queue.hpp"
#include "card/kv_command.hpp"
#include "card/nvme_card.hpp"
#include "card/nvme_path.hpp"

namespace akv::card {
namespace {

// Bytes that each command adds to PathLoad besides its data, to account for the command's fixed cost.
constexpr std::uint64_t kCommandLoad = 4096;

}  // namespace

PathMonitor::PathMonitor(NvmePath& path, std::size_t worker, RequestTable& trackers, Actions actions)
    : path_(path),
      card_(path.card),
      card_queue_(*card_.queues[worker]),
      reactor_(*card_.workers[worker]),
      trackers_(trackers),
      actions_(std::move(actions)),
      link_(card_.config->slow_threshold, card_.config->io_timeout) {}

// The estimate is at least the time for which the queue has waited without progress. A path that stops
// answering thus receives no more commands, long before its connection is closed.
std::chrono::duration<double> PathMonitor::expected_latency(IoOp op, std::uint64_t bytes) const noexcept {
  const TimePoint now = reactor_.now();
  const auto silence = trackers_.size() == 0 ? std::chrono::nanoseconds(0) : now - silent_since_;
  return std::max<std::chrono::duration<double>>(path_.load(op).expected_latency(kCommandLoad + bytes, now),
                                                 silence);
}

void PathMonitor::start(transport::QueuePair& queue_pair) noexcept {
  queue_pair_ = &queue_pair;
  link_bytes_ = 0;
}

void PathMonitor::stop() noexcept {
  queue_pair_ = nullptr;
  reactor_.cancel(std::exchange(sample_timer_, 0));
}

void PathMonitor::on_accepted(Tracker& tracker) noexcept {
  if (trackers_.size() == 1) silent_since_ = reactor_.now();
  if (card_queue_.has_several_paths())
    tracker.path_load = path_.load(tracker.request->op).add(kCommandLoad + tracker.bytes);
  link_.on_accepted(tracker, reactor_.now());
  arm_sample_timer();
}

void PathMonitor::on_answered(const Tracker& tracker, const IoResult& result) noexcept {
  link_.set_link(path_.round_trip.load(std::memory_order_relaxed),
                 path_.link_clear_at.load(std::memory_order_relaxed));
  link_.on_answered(tracker, result.value_size, reactor_.now());
  if (tracker.path_load != 0 && tracker.bytes != 0 && result.status == IoStatus::ok) {
    path_.load(tracker.request->op)
        .on_transferred(tracker.path_load, reactor_.now() - tracker.sent_at, reactor_.now());
  }
}

void PathMonitor::on_removed(const Tracker& tracker) noexcept {
  link_.on_removed(tracker, reactor_.now());
  if (tracker.path_load != 0) path_.load(tracker.request->op).remove(kCommandLoad + tracker.bytes);
}

// Updates `heard_at` at most once per millisecond, because all workers share its cache line.
void PathMonitor::note_progress() noexcept {
  silent_since_ = reactor_.now();
  if (silent_since_ - path_.heard_at.load(std::memory_order_relaxed) >= std::chrono::milliseconds(1))
    path_.heard_at.store(silent_since_, std::memory_order_relaxed);
}

// Sends LinkMonitor's ping if one is due. If the queue is full, the ping is retried after the next
// completion.
//
// Pings are sent even while the circuit breaker is open. They reveal a congested link, for which an I/O
// probe's deadline must be extended like that of any other command.
void PathMonitor::ping_if_wanted() noexcept {
  const std::uint32_t oldest = trackers_.pending.head;
  if (oldest != kNoIndex && link_.wants_ping(trackers_[oldest], reactor_.now())) actions_.send_ping(link_);
}

void PathMonitor::arm_sample_timer() noexcept {
  if (sample_timer_ != 0 || trackers_.pending.head == kNoIndex) return;
  const TimePoint now = reactor_.now();
  const TimePoint due =
      now + std::min<std::chrono::nanoseconds>(link_.target(), SlownessDetector::kSampleInterval);
  sample_timer_ = reactor_.call_at(due, [this, now, due] { sample(now, due); });
}

void PathMonitor::sample(TimePoint armed, TimePoint due) noexcept {
  sample_timer_ = 0;
  arm_sample_timer();
  const TimePoint now = reactor_.now();
  if (queue_pair_ == nullptr || trackers_.pending.head == kNoIndex) return;
  ping_if_wanted();
  const LinkStats stats = queue_pair_->link_stats();
  if (std::exchange(link_bytes_, stats.bytes) != stats.bytes) note_progress();
  const auto link_wait = link_.excuse_waits(trackers_, stats, now - armed, now);
  if (link_wait.count() != 0) card_.health.on_lookup_progress(link_wait, now);
  // Do not penalize the path or the card if this timer fired late. The worker was then stalled, and the
  // answers may be unread in the socket.
  if (now - due >= SlownessDetector::kSampleInterval / 2) return;
  if (close_if_silent(now)) return;
  PerKind<bool> reported;
  for (std::uint32_t index = trackers_.pending.head; index != trackers_.first_unsent();
       index = trackers_[index].next) {
    if (trackers_[index].request == &link_) continue;
    const CommandKind kind = kind_of(trackers_[index].request->op);
    if (trackers_[index].overdue_at <= due && !std::exchange(reported[kind], true))
      card_.health.on_overdue(kind, now);
  }
  if (card_.health.is_slow()) card_queue_.schedule_probe();
}

// Closes the connection and returns true if it has been silent for half of io_timeout while another path is
// connected. The commands then still have time to complete on the other path.
//
// Keep Alives detect a dead link sooner. This check covers a path that delivers Keep Alives but loses this
// connection's packets, for example because of a wrong MTU.
bool PathMonitor::close_if_silent(TimePoint now) noexcept {
  if (!card_queue_.has_alternative_to(path_)) return false;
  if (now - std::max(silent_since_, path_.heard_at.load()) >= card_.config->path_timeout / 4)
    card_.request_path_check();
  const Tracker& oldest = trackers_[trackers_.pending.head];
  const auto limit = card_.config->io_timeout / 2;
  // If the oldest command already went unanswered on another path, the card is at fault, so keep this path
  // open.
  if (oldest.failed_over || now - silent_since_ < limit || oldest.deadline - now > limit) return false;
  actions_.close_connection("silent for " + std::to_string(limit.count()) +
                            " ms; check this path's link and MTU");
  return true;
}

}  // namespace akv::card
