#include "card/path_policy.hpp"

#include <algorithm>

namespace akv::card {
namespace {

constexpr double kSampleWeight = 0.25;

}  // namespace

bool PathLoad::is_stale(TimePoint now) const noexcept {
  const TimePoint measured_at = measured_at_.load();
  return measured_at == TimePoint{} ||
         now - measured_at > kStaleLatencies * std::chrono::duration<double>(mean_seconds_.load());
}

void PathLoad::on_transferred(std::uint64_t outstanding, std::chrono::nanoseconds latency,
                              TimePoint now) noexcept {
  const double weight = is_stale(now) ? 1 : kSampleWeight;
  const auto update = [weight](std::atomic<double>& mean, double sample) {
    mean.store(weight * sample + (1 - weight) * mean.load(), std::memory_order_relaxed);
  };
  update(mean_seconds_, std::chrono::duration<double>(latency).count());
  update(mean_outstanding_, static_cast<double>(outstanding));
  measured_at_.store(now, std::memory_order_relaxed);
}

std::chrono::duration<double> PathLoad::expected_latency(std::uint64_t bytes, TimePoint now) const noexcept {
  const std::uint64_t outstanding = outstanding_.load();
  if (outstanding == 0 && is_stale(now)) return {};
  const double ratio = static_cast<double>(outstanding + bytes) / mean_outstanding_.load();
  // Scaling up the latency of small transfers predicts a large transfer poorly, so the estimate for an idle
  // path is capped at its mean latency.
  return std::chrono::duration<double>(mean_seconds_.load() *
                                       (outstanding == 0 ? std::min(ratio, 1.0) : ratio));
}

void Probation::on_lost(std::chrono::nanoseconds uptime) noexcept {
  length_ = uptime >= kStableUptime ? kShortest : std::clamp(kGrowth * length_, kShortest, kLongest);
}

}  // namespace akv::card
