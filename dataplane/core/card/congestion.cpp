#include "card/congestion.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

namespace akv::card {
namespace {

using std::chrono::nanoseconds;

// Assumed link rate in bytes/s. The initial window is this rate times the target delay.
constexpr double kInitialRate = 6.4e6;
constexpr double kMinBytes = 4096;
// The window returns to its initial size after an idle period of this many times the target delay, because
// other gateways may have started to use the link.
constexpr int kIdleTargets = 20;
// Each ping grows the window by this gain times the window's square root. Small windows thus grow relatively
// faster, so the users of a link converge on equal shares.
constexpr double kFairnessGain = 16;
// A link stays fully used only with two commands in flight, so large commands need a higher target delay. The
// target is therefore multiplied by 1 + command size / kLargeCommandBytes, but by at most kMaxTargetFactor.
constexpr double kLargeCommandBytes = 1U << 20U;
constexpr double kMaxTargetFactor = 5;

// Bytes that a link must move between two observations to count as making progress. A smaller amount is
// negligible, or consists only of commands without data.
constexpr std::uint64_t kProgressBytes = 4096;
// Delay of TCP's delayed acknowledgement, which inflates the measured round trip while a card does not
// answer. observe() subtracts this delay, so that it is not mistaken for queueing in the network.
constexpr std::chrono::milliseconds kDelayedAck{40};

}  // namespace

CongestionWindow::CongestionWindow(nanoseconds target) noexcept
    : target_(target), limit_(std::max(kMinBytes, kInitialRate * target_.count())) {}

bool CongestionWindow::is_minimal() const noexcept {
  return commands_ <= 1 && static_cast<double>(inflight_) <= 2 * kLargeCommandBytes;
}

void CongestionWindow::on_sent(std::uint32_t bytes, TimePoint now) noexcept {
  if (commands_ == 0 && now - finished_at_ > kIdleTargets * target_) {
    limit_ = std::max(kMinBytes, kInitialRate * target_.count());
    peak_ = 0;
  }
  ++commands_;
  inflight_ += bytes;
  peak_ = std::max(peak_, inflight_);
}

// A command that completes too quickly to trigger a ping grows the window by the command's size. As in TCP's
// slow start, the window thus doubles in each round trip, up to twice the peak of the bytes in flight.
void CongestionWindow::on_finished(std::uint32_t bytes, nanoseconds delay, TimePoint now) noexcept {
  if (delay < target_ / 2 && limit_ < 2 * static_cast<double>(peak_)) limit_ += bytes;
  --commands_;
  inflight_ -= bytes;
  finished_at_ = now;
}

void CongestionWindow::on_ping_answered(nanoseconds delay) noexcept {
  const auto ahead = static_cast<double>(std::exchange(ahead_of_ping_, 0));
  if (ahead == 0) return;
  peak_ = inflight_;
  const double command_bytes = commands_ == 0 ? ahead : static_cast<double>(inflight_) / commands_;
  const auto target = target_ * std::min(kMaxTargetFactor, 1 + command_bytes / kLargeCommandBytes);
  const double factor = 2 * target / (target + std::max(delay, nanoseconds(0)));
  // If the window is smaller than a command, compute the next window from the command's size, because the
  // link has just carried a whole command.
  const double used = std::min(ahead, std::max(limit_, command_bytes * 3 / 4));
  const double next = std::max(kMinBytes, used * factor + kFairnessGain * std::sqrt(used));
  limit_ = factor < 1 ? next : std::max(limit_, next);
}

void CardLatency::on_ping(nanoseconds delay, bool minimal_windows, TimePoint link_clear_at,
                          TimePoint now) noexcept {
  shortest_ = minimal_since_ <= now ? std::min(shortest_, delay) : delay;
  minimal_since_ = minimal_windows ? std::min(minimal_since_, now) : TimePoint::max();
  latency_ = link_clear_at > minimal_since_ ? shortest_ : std::min(latency_, delay);
  if (link_clear_at == TimePoint{}) latency_ = {};
}

void LinkProgress::observe(const LinkStats& stats, TimePoint now) noexcept {
  network_wait_ = 2 * std::max<nanoseconds>(stats.round_trip - kDelayedAck, nanoseconds(0));
  const std::uint64_t earlier = std::exchange(bytes_, stats.bytes);
  if (bytes_ >= earlier + kProgressBytes) moving_until_ = now + patience_ + network_wait_;
}

void SaturationDetector::on_queued(TimePoint since, TimePoint now) noexcept {
  if (now <= counted_until_) return;
  since = std::max(since, counted_until_);
  saturated_ = is_saturated(since);
  excess_ = std::max<nanoseconds>(excess_ - (since - counted_until_), nanoseconds(0));
  excess_ = std::min<nanoseconds>(excess_ + (now - since), kPeriod);
  saturated_ = saturated_ || excess_ == kPeriod;
  counted_until_ = now;
}

}  // namespace akv::card
