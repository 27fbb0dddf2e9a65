#include "softcard/common/max_age.hpp"

#include <algorithm>
#include <cstdlib>
#include <ctime>
#include <fstream>
#include <string>
#include <utility>

#include "base/crc32c.hpp"
#include "base/events.hpp"

namespace akv::softcard {
namespace {

constexpr CardTime kFirstCardTime = 4 * kLongestMaxAge;
constexpr std::int64_t kMarkIntervalMs = 60'000;
constexpr std::int64_t kClockStepMs = 1000;

std::int64_t milliseconds_on(clockid_t clock) noexcept {
  timespec time{};
  ::clock_gettime(clock, &time);
  return time.tv_sec * 1000 + time.tv_nsec / 1'000'000;
}

std::uint64_t read_boot_id() {
  std::string text;
  std::ifstream("/proc/sys/kernel/random/boot_id") >> text;
  return crc32c(std::as_bytes(std::span(text)));
}

bool is_same_boot(const ClockReading& left, const ClockReading& right) noexcept {
  return left.boot_id != 0 && left.boot_id == right.boot_id;
}

// Follows the clock that has advanced more. Only the wall clock covers a pause of a virtual machine, and only
// the uptime cannot be set back.
CardTime time_after(const ClockMark& mark, const ClockReading& host, bool is_same_boot) noexcept {
  const std::int64_t by_uptime = is_same_boot ? host.uptime_ms - mark.host.uptime_ms : 0;
  return CardTime(mark.card_ms + std::max({host.wall_ms - mark.host.wall_ms, by_uptime, std::int64_t{0}}));
}

ClockMark clamped(ClockMark mark) noexcept {
  for (std::int64_t* const time : {&mark.card_ms, &mark.host.wall_ms, &mark.host.uptime_ms})
    *time = std::clamp<std::int64_t>(*time, 0, kMaxCardTime.count() / 4);
  return mark;
}

}  // namespace

ClockReading read_host_clocks() noexcept {
  static const std::uint64_t boot_id = read_boot_id();
  return {milliseconds_on(CLOCK_REALTIME), milliseconds_on(CLOCK_BOOTTIME), boot_id};
}

MaxAge::MaxAge(std::chrono::seconds limit, std::span<const ClockMark> marks, ReadClocks read_clocks)
    : limit_(limit),
      margin_(nvme::age_margin(limit)),
      read_clocks_(std::move(read_clocks)),
      latest_(kFirstCardTime) {
  const ClockReading host = read_clocks_();
  std::int64_t behind_ms = 0;
  for (const ClockMark& untrusted : marks) {
    const ClockMark mark = clamped(untrusted);
    if (mark.card_ms == 0) continue;
    const bool has_uptime = is_same_boot(mark.host, host);
    latest_ = std::max(latest_, time_after(mark, host, has_uptime));
    if (!has_uptime) behind_ms = std::max(behind_ms, mark.host.wall_ms - host.wall_ms);
  }
  if (behind_ms > 0) {
    latest_ += kLongestMaxAge + CardTime(2 * kMarkIntervalMs);
    log_event(Level::warning, "clock_went_back",
              {{"behind_ms", behind_ms},
               {"effect", "the age of the card's blocks is unknown, so they expire now"},
               {"fix", "synchronise the clock before the card starts"}});
  }
  mark_ = {latest_.count(), host};
}

std::chrono::milliseconds MaxAge::check_interval() const noexcept {
  return std::min(margin_ / 8, std::chrono::milliseconds(1000));
}

CardTime MaxAge::now() const noexcept {
  const std::lock_guard lock(mutex_);
  latest_ = std::max(latest_, time_after(mark_, read_clocks_(), /*is_same_boot=*/true));
  return latest_;
}

ClockMark MaxAge::mark() const noexcept {
  const std::lock_guard lock(mutex_);
  return mark_;
}

bool MaxAge::renew_mark() noexcept {
  const std::lock_guard lock(mutex_);
  const ClockReading host = read_clocks_();
  const CardTime time = time_after(mark_, host, /*is_same_boot=*/true);
  const std::int64_t by_uptime = host.uptime_ms - mark_.host.uptime_ms;
  const bool was_set =
      time < latest_ || std::abs(host.wall_ms - mark_.host.wall_ms - by_uptime) > kClockStepMs;
  if (!was_set && by_uptime < kMarkIntervalMs) return false;
  latest_ = std::max(latest_, time);
  mark_ = {latest_.count(), host};
  return true;
}

}  // namespace akv::softcard
