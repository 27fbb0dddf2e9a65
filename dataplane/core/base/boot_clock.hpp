// The monotonic clock for the age of values. Unlike Clock, BootClock counts a suspend of the host, and also a
// pause of a virtual machine, which shows only as a forward step of the wall clock.
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <ctime>

namespace akv {

struct BootClock {
  using duration = std::chrono::nanoseconds;
};
using BootTime = std::chrono::time_point<BootClock>;

// Adds the wall clock's greatest lead so far to the uptime. Thread-safe.
class AgeClock {
 public:
  [[nodiscard]] BootTime at(BootClock::duration wall, BootClock::duration uptime) noexcept {
    const auto lead = wall - uptime;
    auto greatest = greatest_lead_.load();
    while (greatest < lead && !greatest_lead_.compare_exchange_weak(greatest, lead)) {
    }
    return BootTime(uptime + std::max(greatest, lead));
  }

 private:
  std::atomic<BootClock::duration> greatest_lead_{};
};

[[nodiscard]] inline BootTime boot_now() noexcept {
  static AgeClock clock;
  const auto read = [](clockid_t id) {
    timespec now{};
    ::clock_gettime(id, &now);
    return std::chrono::seconds(now.tv_sec) + std::chrono::nanoseconds(now.tv_nsec);
  };
  const auto wall = read(CLOCK_REALTIME);  // Read first, so that a preemption does not look like a step.
  return clock.at(wall, read(CLOCK_BOOTTIME));
}

}  // namespace akv
