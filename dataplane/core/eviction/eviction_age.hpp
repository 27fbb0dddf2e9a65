// Measures how long values had been unused when the card evicted them. Performs no I/O and reads no clock.
#pragma once

#include <chrono>
#include <compare>
#include <cstdint>
#include <optional>
#include <vector>

namespace akv {

struct EvictionAge {
  // Size-weighted mean idle time of the values evicted in about the last minute.
  std::chrono::milliseconds idle{};
  std::chrono::steady_clock::time_point last_eviction;
  // True if `idle` is only a lower bound, because many evicted values were last used before the card started.
  bool lower_bound{false};
};

// To save memory, the card does not store the time of a value's last use, but only the position of that use
// in the sequence of all uses. A table of sampled positions and their times converts a position to a time,
// accurate to one second or 3 % of the elapsed time. Not thread-safe.
class EvictionAgeMeter {
 public:
  using Time = std::chrono::steady_clock::time_point;
  struct Position {
    std::uint64_t bytes_inserted{0};
    std::uint32_t uses{0};  // may wrap around, because it only orders the uses between two insertions

    auto operator<=>(const Position&) const = default;
  };

  // Samples the time. Call this before each use of any value, with the position of the most recent use.
  void advance(Position previous, Time now) {
    if (checkpoints_.empty() || now - checkpoints_.back().time >= kResolution) add_checkpoint(previous, now);
  }
  // Marks the positions up to `last` as values recovered from the drives, whose real last use is unknown.
  void set_recovered(Position last) noexcept { recovered_ = last; }
  // Returns the time of a use, rounded down. Requires an earlier advance().
  [[nodiscard]] Time time_of(Position use) const noexcept;
  // Adds an evicted value of `bytes` to the mean that age() reports. Requires an earlier advance().
  void record_eviction(Position last_use, std::uint32_t bytes, Time now) noexcept;
  // Returns nullopt until the first eviction.
  [[nodiscard]] std::optional<EvictionAge> age() const noexcept;

 private:
  static constexpr std::chrono::seconds kResolution{1};

  struct Checkpoint {
    Position position;  // uses after this position happened no earlier than `time`
    Time time;
  };

  void add_checkpoint(Position position, Time now);

  std::vector<Checkpoint> checkpoints_;
  std::optional<Position> recovered_;
  // Exponentially decaying sums over the evicted values.
  double bytes_{0};
  double recovered_bytes_{0};
  double byte_seconds_{0};
  Time last_eviction_;
};

}  // namespace akv
