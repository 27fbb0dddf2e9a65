// The maximum age of a card's values, and the clock that measures it.
//
// A value's life has three parts. It is served until two margins before the limit. During the next margin,
// it may be erased together with an older neighbour. Otherwise the card erases it in the last margin.
#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <mutex>
#include <span>

#include "nvme/value_age.hpp"

namespace akv::softcard {

// A time on a card's own clock, which never goes back, not even across a restart.
using CardTime = std::chrono::milliseconds;
inline constexpr CardTime kUnknownTime{0};  // older than any limit
// Times from a drive are clamped to this value, so that arithmetic on them cannot overflow.
inline constexpr CardTime kMaxCardTime{std::int64_t{1} << 56U};
inline constexpr std::chrono::seconds kLongestMaxAge = std::chrono::days(3650);

// The host's clocks at one moment.
struct ClockReading {
  std::int64_t wall_ms{0};
  std::int64_t uptime_ms{0};  // includes suspensions
  std::uint64_t boot_id{0};   // 0 if unknown
};

[[nodiscard]] ClockReading read_host_clocks() noexcept;

// Relates the card's clock to the host's clocks. Part of a drive's label.
struct ClockMark {
  std::int64_t card_ms{0};  // 0 if the card's clock has not started
  ClockReading host{};
};

// Thread-safe.
class MaxAge {
 public:
  using ReadClocks = std::function<ClockReading()>;

  // Continues the clock from the untrusted `marks` of the card's last run. If the host has rebooted and its
  // wall clock is behind a mark, the length of the pause is unknown, so every stored value expires.
  explicit MaxAge(std::chrono::seconds limit, std::span<const ClockMark> marks = {},
                  ReadClocks read_clocks = read_host_clocks);

  [[nodiscard]] std::chrono::milliseconds limit() const noexcept { return limit_; }
  // Returns the age from which a value counts as absent.
  [[nodiscard]] std::chrono::milliseconds served_age() const noexcept { return nvme::served_age(limit_); }
  // Returns the age from which a value is erased.
  [[nodiscard]] std::chrono::milliseconds erased_age() const noexcept { return limit_ - margin_; }
  // Returns the age from which erasing waits for nothing.
  [[nodiscard]] std::chrono::milliseconds urgent_age() const noexcept { return limit_ - margin_ / 2; }
  // Returns how often a store looks for values to erase.
  [[nodiscard]] std::chrono::milliseconds check_interval() const noexcept;

  [[nodiscard]] CardTime now() const noexcept;
  [[nodiscard]] std::chrono::milliseconds age_of(CardTime accepted) const noexcept {
    return now() - accepted;
  }
  [[nodiscard]] bool is_served(CardTime accepted) const noexcept { return age_of(accepted) < served_age(); }

  [[nodiscard]] ClockMark mark() const noexcept;
  // Takes a new mark() if the wall clock has been set, or if the last mark is a minute old. Returns true if
  // it did. Call this periodically.
  bool renew_mark() noexcept;

 private:
  const std::chrono::milliseconds limit_;
  const std::chrono::milliseconds margin_;
  const ReadClocks read_clocks_;
  mutable std::mutex mutex_;
  ClockMark mark_;             // guarded by mutex_
  mutable CardTime latest_{};  // the last result of now(); guarded by mutex_
};

}  // namespace akv::softcard
