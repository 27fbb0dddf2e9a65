#include "card/congestion.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

namespace akv::card {
namespace {

using std::chrono::nanoseconds;

// A window starts at what this rate, in bytes/s, moves in the target delay.
constexpr double kInitialRate = 6.4e6;
constexpr double kMinBytes = 4096;
// After this many target delays without traffic, other gateways may have taken the link.
constexpr int kIdleTargets = 20;
// Each ping adds this times the window's square root. That favours small windows, so shares become equal.
constexpr double kFairnessGain = 16;
// A link stays full only with two commands in flight, so large ones raise the target, by a bounded factor.
constexpr double kLargeCommandBytes = 1U << 20U;
constexpr double kMaxTargetFactor = 5;

// Less than this between two observations is a trickle, or only commands.
constexpr std::uint64_t kProgressBytes = 4096;
// A card that does not answer delays its acknowledgement by this long, which looks like a queue.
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

// Commands that are too quick to need a ping double the window in each round trip, as far as it is used.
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
  // A window below one command grows from that command's size, which is what the link has just carried.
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
