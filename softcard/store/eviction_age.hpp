// Measures how long the values that a card evicts have been unused. Free of I/O and clocks.
#pragma once

#include <chrono>
#include <compare>
#include <cstdint>
#include <optional>
#include <vector>

namespace akv::softcard {

struct EvictionAge {
  std::chrono::milliseconds idle{};  // mean by size over about the last minute of evictions
  std::chrono::steady_clock::time_point last_eviction;
  bool lower_bound{false};  // the values were last used before the card started, at an unknown time
};

// A value has no room for the time of its last use, only for its position in the order of all uses. A table
// of checkpoints converts positions to times, to within a second or 3 % of their age. Not thread-safe.
class EvictionAgeMeter {
 public:
  using Time = std::chrono::steady_clock::time_point;
  struct Position {
    std::uint64_t bytes_inserted{0};
    std::uint32_t uses{0};  // may wrap around, because it only orders the uses between two insertions

    auto operator<=>(const Position&) const = default;
  };

  // Call it before each use, with the position of the previous one.
  void advance(Position previous, Time now) {
    if (checkpoints_.empty() || now - checkpoints_.back().time >= kResolution) add_checkpoint(previous, now);
  }
  // Marks the uses up to `last` as the recovery of values from the drive.
  void set_recovered(Position last) noexcept { recovered_ = last; }
  // Returns the time of a use, rounded down. Requires an earlier advance().
  [[nodiscard]] Time time_of(Position use) const noexcept;
  // Requires an earlier advance().
  void record_eviction(Position last_use, std::uint32_t bytes, Time now) noexcept;
  // Returns nullopt until the first eviction.
  [[nodiscard]] std::optional<EvictionAge> age() const noexcept;

 private:
  static constexpr std::chrono::seconds kResolution{1};

  struct Checkpoint {
    Position position;  // later uses happened at `time` or after it
    Time time;
  };

  void add_checkpoint(Position position, Time now);

  std::vector<Checkpoint> checkpoints_;
  std::optional<Position> recovered_;
  // Sums over the evicted values, which decay with time.
  double bytes_{0};
  double recovered_bytes_{0};
  double byte_seconds_{0};
  Time last_eviction_;
};

}  // namespace akv::softcard
