// Busy-polling policy for the reactor.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>

#include "base/clock.hpp"

namespace akv {

enum class PollMode : std::uint8_t {
  sleep,     // block as soon as no event is ready
  adaptive,  // poll first while waits are short and the core is uncontended
  poll,      // poll for the maximum window after each event
};

// Chooses how long to spin before blocking, to avoid a wake-up that costs tens of microseconds. As in KVM
// halt polling, a short sleep doubles the polling window and a long sleep resets it to zero.
class AdaptivePoller {
 public:
  using Time = std::chrono::nanoseconds;
  // Window limit with I/O in flight. Exceeds a typical command round trip.
  static constexpr Time kMaxWindow = std::chrono::microseconds(500);
  // Window limit with no I/O in flight. Covers the gap between a synchronous client's requests.
  static constexpr Time kMaxIdleWindow = std::chrono::microseconds(200);
  static constexpr Time kInitialWindow = std::chrono::microseconds(20);
  // A gap this long between two polls means that the thread was preempted.
  static constexpr Time kPreemptionGap = std::chrono::microseconds(50);

  // `limit` caps the window in adaptive mode.
  explicit AdaptivePoller(PollMode mode = PollMode::sleep, Time limit = kMaxWindow) noexcept
      : mode_(mode), limit_(limit), window_(mode == PollMode::poll ? kMaxWindow : Time(0)) {}

  // Returns the time to spin. `after_event` is false if the previous wait timed out.
  [[nodiscard]] Time window(bool after_event = true) const noexcept {
    return mode_ != PollMode::poll || after_event ? window_ : Time(0);
  }
  // Adapts the window after a wait that blocked and took `elapsed` in total.
  void record_sleep(Time elapsed) noexcept {
    if (mode_ != PollMode::adaptive) return;
    window_ = elapsed > limit_ ? Time(0) : std::clamp(2 * window_, kInitialWindow, limit_);
  }
  // In adaptive mode, returns true and resets the window if `gap` between two polls indicates preemption.
  [[nodiscard]] bool detect_preemption(Time gap) noexcept {
    if (mode_ != PollMode::adaptive || gap < kPreemptionGap) return false;
    window_ = Time(0);
    return true;
  }
  // Calls `check` until it returns true, for at most `limit` after `start`. Returns false on timeout or
  // preemption.
  template <typename Check>
  [[nodiscard]] bool poll(TimePoint start, Time limit, Check check) {
    if (limit <= Time(0)) return false;
    for (TimePoint last = start; !check();) {
      const TimePoint now = Clock::now();
      if (now - start >= limit || detect_preemption(now - last)) return false;
      last = now;
    }
    return true;
  }

 private:
  PollMode mode_;
  Time limit_;
  Time window_;
};

}  // namespace akv
