// The rules that choose among a card's paths. State machines without I/O.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>

#include "base/clock.hpp"

namespace akv::card {

// Predicts how long a path takes for one more command in one direction, from the bytes that all workers have
// outstanding on it and its recent speed. Thread-safe. An update of the speed that is lost to a race is
// repeated by the next transfer.
class PathLoad {
 public:
  // An idle path is measured again after this many times its latency, which bounds what a slow one can cost.
  static constexpr int kStaleLatencies = 32;

  // Returns the bytes outstanding, including these.
  std::uint64_t add(std::uint64_t bytes) noexcept { return outstanding_.fetch_add(bytes) + bytes; }
  void remove(std::uint64_t bytes) noexcept { outstanding_.fetch_sub(bytes); }
  // Records a transfer, for which add() had returned `outstanding`.
  void on_transferred(std::uint64_t outstanding, std::chrono::nanoseconds latency, TimePoint now) noexcept;

  // Returns zero for an idle path that should be measured.
  [[nodiscard]] std::chrono::duration<double> expected_latency(std::uint64_t bytes,
                                                               TimePoint now) const noexcept;

 private:
  [[nodiscard]] bool is_stale(TimePoint now) const noexcept;

  std::atomic<std::uint64_t> outstanding_{0};
  // Moving averages. Until the first transfer they assume a slow link, so that it gets no second one.
  std::atomic<double> mean_seconds_{1};
  std::atomic<double> mean_outstanding_{1 << 20};
  std::atomic<TimePoint> measured_at_{};
};

// The time for which a path that has failed stays in reserve after it reconnects. It grows with each failure,
// because a path can accept connections and still lose large transfers.
class Probation {
 public:
  static constexpr std::chrono::seconds kShortest{1};
  static constexpr std::chrono::seconds kLongest{1024};
  static constexpr int kGrowth = 4;
  // Earlier failures are forgotten once a path has served this long.
  static constexpr std::chrono::minutes kStableUptime{10};

  [[nodiscard]] std::chrono::seconds get() const noexcept { return length_; }
  // `uptime` counts from the end of the last probation.
  void on_lost(std::chrono::nanoseconds uptime) noexcept;

 private:
  std::chrono::seconds length_{0};
};

}  // namespace akv::card
