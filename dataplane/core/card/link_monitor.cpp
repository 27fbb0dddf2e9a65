#include "card/link_monitor.hpp"

#include <algorithm>

namespace akv::card {
namespace {

using std::chrono::nanoseconds;

// Ratio of slow_threshold to the target delay of the congestion windows. The target is this small because a
// lookup of 100,000 tokens takes about 13 round trips, which must fit in four times slow_threshold.
constexpr int kTargetsPerThreshold = 10;
constexpr int kPatienceTargets = 3;
// A deadline is extended to at most this many times io_timeout, so a command that the card has lost times out
// however busy the link is.
constexpr int kMaxTimeouts = 6;

}  // namespace

LinkMonitor::LinkMonitor(nanoseconds slow_threshold, nanoseconds io_timeout) noexcept
    : target_(slow_threshold / kTargetsPerThreshold),
      io_timeout_(io_timeout),
      reads_(target_),
      writes_(target_),
      progress_(kPatienceTargets * target_) {
  op = IoOp::exist;
}

// Without new transfers, the interval between pings doubles each time, so that a card with a hung drive
// receives few pings.
bool LinkMonitor::wants_ping(const Tracker& oldest, TimePoint now) const noexcept {
  const bool waiting = oldest.sent && oldest.bytes != 0 && now - oldest.sent_at >= round_trip_ + target_ / 2;
  return waiting && !pinging_ &&
         now - ping_at_ >= std::max<nanoseconds>(target_ / 2, ping_at_ - transfer_at_);
}

void LinkMonitor::on_accepted(const Tracker& tracker, TimePoint now) noexcept {
  if (tracker.request == this) {
    pinging_ = true;
    ping_at_ = now;
    reads_.on_ping_sent();
    writes_.on_ping_sent();
  } else if (tracker.bytes != 0) {
    transfer_at_ = now;
    window_of(tracker).on_sent(tracker.bytes, now);
  }
}

void LinkMonitor::on_answered(const Tracker& tracker, std::uint32_t value_size, TimePoint now) noexcept {
  const auto waited = std::max<nanoseconds>(now - tracker.sent_at - round_trip_, nanoseconds(0));
  answered_bytes_ += tracker.request->op == IoOp::store ? tracker.bytes : std::min(tracker.bytes, value_size);
  if (tracker.bytes != 0) delay_ = std::min(delay_, waited);
  if (tracker.request != this) return;
  card_latency_.on_ping(waited, reads_.is_minimal() && writes_.is_minimal(), link_clear_at_, now);
  delay_ = waited - card_latency_.get();
  reads_.on_ping_answered(delay_);
  writes_.on_ping_answered(delay_);
}

void LinkMonitor::on_removed(const Tracker& tracker, TimePoint now) noexcept {
  if (tracker.bytes != 0)
    window_of(tracker).on_finished(tracker.bytes, now - tracker.sent_at - round_trip_, now);
}

nanoseconds LinkMonitor::excuse_waits(RequestTable& requests, LinkStats stats, nanoseconds elapsed,
                                      TimePoint now) noexcept {
  stats.bytes = std::max(stats.bytes, answered_bytes_);
  stats.round_trip -= round_trip_;
  progress_.observe(stats, now);

  nanoseconds lookup_wait = delay_;
  for (std::uint32_t index = requests.pending.head; index != kNoIndex; index = requests[index].next) {
    const Tracker& tracker = requests[index];
    if (tracker.sent && tracker.request->op == IoOp::exist)
      lookup_wait = std::max<nanoseconds>(lookup_wait, now - tracker.sent_at - round_trip_);
  }
  // If lookups are answered promptly, the link is not congested. A late transfer is then waiting for the
  // drive, and gets no extension.
  if (lookup_wait < 2 * target_) return {};

  for (std::uint32_t index = requests.pending.head; index != kNoIndex; index = requests[index].next) {
    Tracker& tracker = requests[index];
    if (!tracker.sent || !progress_.explains_wait(tracker.sent_at, now)) continue;
    tracker.overdue_at += std::min<nanoseconds>(elapsed, now - tracker.sent_at);
    tracker.deadline = std::min(
        {tracker.deadline + elapsed, now + io_timeout_, tracker.sent_at + kMaxTimeouts * io_timeout_});
  }
  return progress_.explains_wait(now - lookup_wait, now) ? lookup_wait : nanoseconds(0);
}

}  // namespace akv::card
