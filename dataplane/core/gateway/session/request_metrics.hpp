// Latency histograms and per-namespace counters of client requests.
#pragma once

#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "gateway/placement/request.hpp"

namespace akv::gateway {

// Inclusive upper bounds of the histogram buckets, in seconds.
inline constexpr std::array kLatencyBounds{50e-6, 100e-6, 250e-6, 500e-6, 0.001, 0.0025, 0.005, 0.01, 0.025,
                                           0.05,  0.1,    0.25,   0.5,    1.0,   2.5,    5.0,   10.0};

struct LatencySnapshot {
  std::string operation;
  std::vector<std::uint64_t> counts;  // one per bound, then one for slower requests
  double sum_seconds{0};
};

// Time from the arrival of a request to its reply, by operation. Thread-safe.
class RequestLatency {
 public:
  void observe(Op op, std::chrono::nanoseconds duration) noexcept;
  [[nodiscard]] std::vector<LatencySnapshot> snapshot() const;

 private:
  struct Histogram {
    std::array<std::atomic<std::uint64_t>, kLatencyBounds.size() + 1> counts{};
    std::atomic<std::uint64_t> sum_ns{0};
  };
  Histogram get_;
  Histogram put_;
  Histogram exists_;
};

using CounterValues = std::map<std::string, std::uint64_t>;

// Thread-safe. The names mean the same as in counters.hpp.
class NamespaceCounters {
 public:
  void count(const Request& request) noexcept;
  [[nodiscard]] CounterValues snapshot() const;

 private:
  struct Totals {
    std::atomic<std::uint64_t> entries{0};
    std::atomic<std::uint64_t> succeeded{0};
    std::atomic<std::uint64_t> bytes{0};

    void add(const Request& request) noexcept;
  };
  Totals get_;
  Totals put_;
  Totals exists_;
};

// Thread-safe. Without secrets, clients choose the names, so all after the first kLimit share one entry.
class NamespaceMetrics {
 public:
  static constexpr std::size_t kLimit = 64;
  static constexpr const char* kOverflowName = "__other__";

  // The reference stays valid as long as the table.
  [[nodiscard]] NamespaceCounters& counters(const std::string& name, bool has_secret);
  [[nodiscard]] std::map<std::string, CounterValues> snapshot() const;

 private:
  mutable std::mutex mutex_;
  std::map<std::string, NamespaceCounters> entries_;
};

}  // namespace akv::gateway
