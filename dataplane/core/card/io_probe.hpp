// The I/O probe, which tests a card by storing, looking up, reading back and deleting random values.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <random>
#include <vector>

#include "base/clock.hpp"
#include "card/card_set.hpp"
#include "card/circuit_breaker.hpp"
#include "card/io.hpp"

namespace akv::card {

// The size of the largest value in about the last minute of a card's traffic. Thread-safe, and rarely
// written. Concurrent calls of record() may lose an update, which the next value of that size makes up for.
class RecentValueSize {
 public:
  static constexpr std::chrono::seconds kRetention{60};

  void record(std::uint64_t bytes, TimePoint now) noexcept;
  [[nodiscard]] std::uint64_t get() const noexcept { return bytes_.load(std::memory_order_relaxed); }

 private:
  std::atomic<std::uint64_t> bytes_{0};
  std::atomic<TimePoint> seen_at_{};
};

struct ProbeTarget {
  std::uint64_t traffic_value_bytes{0};  // size of the largest value in the card's recent traffic
  std::uint32_t max_value_bytes{0};
  std::uint32_t free_commands{0};  // number of further commands that the I/O queue can accept
};

// A probe that neither passes nor finds a fault is inconclusive: it timed out, lost its connection, found the
// queue full, or had a value evicted.
struct ProbeResult {
  bool passed{false};
  CardFault fault{CardFault::none};
};

// A full I/O probe tests kValues values, kLanes at a time, and stops at the first failure. Only the last
// value is as large as the values of recent traffic, which limits drive wear and the load on a slow link.
//
// The keys are random, so they do not collide with cached blocks or with the probes of other gateways. No
// client can access the probe's buffers.
class IoProbe {
 public:
  static constexpr std::uint32_t kValues = 16;
  static constexpr std::uint32_t kLanes = 4;
  static constexpr std::uint32_t kLightBytes = 4096;
  static constexpr std::uint32_t kSmallBytes = 16U << 10U;      // more than a jumbo frame
  static constexpr std::uint32_t kMinLargeBytes = 256U << 10U;  // more than in-capsule data
  static constexpr std::uint32_t kMaxLargeBytes = 16U << 20U;

  using Submit = std::function<bool(IoRequest&)>;
  using Done = std::function<void(const ProbeResult&)>;

  IoProbe(Submit submit, Done done);
  ~IoProbe();
  IoProbe(const IoProbe&) = delete;
  IoProbe& operator=(const IoProbe&) = delete;

  // Starts a probe. The constructor's `done` is called once, when the queue has released the last command,
  // which may be before start() returns.
  void start(ProbeKind kind, const ProbeTarget& target);
  [[nodiscard]] bool owns(const IoRequest* request) const noexcept;

 private:
  class Lane;

  void advance(Lane& lane, const ProbeResult& previous);

  Submit submit_;
  Done done_;
  std::mt19937_64 random_{std::random_device{}()};
  std::vector<std::unique_ptr<Lane>> lanes_;
  std::uint32_t running_lanes_{0};
  std::uint32_t values_left_{0};
  std::uint32_t last_value_bytes_{0};
  ProbeResult result_;
};

}  // namespace akv::card
