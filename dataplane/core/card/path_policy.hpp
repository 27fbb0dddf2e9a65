// The rules that choose among a card's paths. State machines without I/O.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>

#include "base/clock.hpp"

namespace akv::card {

// Predicts how long a path takes for one more command in one direction, from the path's recent speed and the
// bytes that all workers have outstanding on the path. Thread-safe. Concurrent updates may lose a measurement
// of the speed, which is harmless because the next transfer provides another.
class PathLoad {
 public:
  // A measurement becomes stale after this many times the path's latency. An idle path then receives a
  // command, so that the path is measured again. Slower paths are thus measured less often, which bounds the
  // share of time spent on them.
  static constexpr int kStaleLatencies = 32;

  // Adds `bytes` to the outstanding bytes, and returns the new total.
  std::uint64_t add(std::uint64_t bytes) noexcept { return outstanding_.fetch_add(bytes) + bytes; }
  void remove(std::uint64_t bytes) noexcept { outstanding_.fetch_sub(bytes); }
  // Records a transfer, for which add() had returned `outstanding`.
  void on_transferred(std::uint64_t outstanding, std::chrono::nanoseconds latency, TimePoint now) noexcept;

  // Returns the expected latency of a further command of `bytes`. Returns zero for an idle path whose
  // measurement is stale, so that the path is chosen and measured again.
  [[nodiscard]] std::chrono::duration<double> expected_latency(std::uint64_t bytes,
                                                               TimePoint now) const noexcept;

 private:
  [[nodiscard]] bool is_stale(TimePoint now) const noexcept;

  std::atomic<std::uint64_t> outstanding_{0};
  // Moving averages. The initial values assume a slow link, so that an unmeasured path receives no second
  // transfer before the first has completed.
  std::atomic<double> mean_seconds_{1};
  std::atomic<double> mean_outstanding_{1 << 20};
  std::atomic<TimePoint> measured_at_{};
};

// The period after a failed path reconnects during which other paths are preferred. The period grows with
// each failure, because a path can accept connections and still lose large transfers.
class Probation {
 public:
  static constexpr std::chrono::seconds kShortest{1};
  static constexpr std::chrono::seconds kLongest{1024};
  static constexpr int kGrowth = 4;
  // Earlier failures no longer count once a path has been in service for this long.
  static constexpr std::chrono::minutes kStableUptime{10};

  [[nodiscard]] std::chrono::seconds get() const noexcept { return length_; }
  // Records a failure of the path. `uptime` counts from the end of the last probation.
  void on_lost(std::chrono::nanoseconds uptime) noexcept;

 private:
  std::chrono::seconds length_{0};
};

}  // namespace akv::card
