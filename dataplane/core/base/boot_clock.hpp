// The clock for the age of values. Like Clock it never goes back, but it also counts a suspend of the host.
#pragma once

#include <chrono>
#include <ctime>

namespace akv {

struct BootClock {
  using duration = std::chrono::nanoseconds;
};
using BootTime = std::chrono::time_point<BootClock>;

[[nodiscard]] inline BootTime boot_now() noexcept {
  timespec now{};
  ::clock_gettime(CLOCK_BOOTTIME, &now);
  return BootTime(std::chrono::seconds(now.tv_sec) + std::chrono::nanoseconds(now.tv_nsec));
}

}  // namespace akv
