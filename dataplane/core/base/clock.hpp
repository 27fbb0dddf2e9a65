// Monotonic time. Intervals and deadlines never come from the wall clock.
#pragma once

#include <chrono>
#include <cstdint>
#include <functional>

namespace akv {

using Clock = std::chrono::steady_clock;
using TimePoint = Clock::time_point;

// Injectable time source for tests.
using NowFunction = std::function<TimePoint()>;

[[nodiscard]] inline TimePoint monotonic_now() noexcept {
  return Clock::now();
}

[[nodiscard]] inline std::int64_t to_milliseconds(std::chrono::nanoseconds duration) noexcept {
  return std::chrono::duration_cast<std::chrono::milliseconds>(duration).count();
}

// An absolute timeout.
class Deadline {
 public:
  Deadline(TimePoint now, std::chrono::nanoseconds duration) noexcept
      : at_(now + std::chrono::duration_cast<Clock::duration>(duration)) {}

  [[nodiscard]] TimePoint at() const noexcept { return at_; }
  [[nodiscard]] bool passed(TimePoint now) const noexcept { return now >= at_; }
  // Returns the remaining time, or zero after expiry.
  [[nodiscard]] std::chrono::nanoseconds left(TimePoint now) const noexcept {
    return passed(now) ? std::chrono::nanoseconds::zero() : std::chrono::nanoseconds(at_ - now);
  }

 private:
  TimePoint at_;
};

}  // namespace akv
