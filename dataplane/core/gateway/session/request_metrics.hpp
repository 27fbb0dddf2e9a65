// Latency histograms, and per-namespace and per-card counters of client requests.
#pragma once

#include <array>
#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <vector>

#include "base/latency_buckets.hpp"
#include "gateway/placement/context.hpp"
#include "gateway/placement/request.hpp"

namespace akv::gateway {

struct LatencySnapshot {
  std::string operation;
  std::vector<std::uint64_t> counts;  // one count per bound of kLatencyBounds, then one for slower requests
  double sum_seconds{0};
};

// Time from the arrival of a request to its reply, by operation. Thread-safe.
class RequestLatency {
 public:
  void observe(Op op, std::chrono::nanoseconds duration) noexcept;
  [[nodiscard]] std::vector<LatencySnapshot> snapshot() const;

 private:
  struct Histogram {
    LatencyBuckets<std::atomic<std::uint64_t>> counts{};
    std::atomic<std::uint64_t> sum_ns{0};
  };
  Histogram get_;
  Histogram put_;
  Histogram exists_;
};

using CounterValues = std::map<std::string, std::uint64_t>;

struct NamespaceSnapshot {
  CounterValues counters;
  std::vector<std::uint64_t> lookup_latency;  // EXISTS requests per bucket
};

// The counters of one namespace or tenant, as docs/internals/protocol.md defines them. Thread-safe.
class NamespaceCounters {
 public:
  void count(const Request& request, std::chrono::nanoseconds duration) noexcept;
  // Counts missed blocks that count() does not see: the blocks of refused lookups, and misses that a client
  // reports.
  void count_misses(wire::MissReason reason, std::uint64_t blocks) noexcept;
  [[nodiscard]] static bool is_engine_counter(std::uint32_t selector) noexcept;
  void count_for_engine(wire::EngineCounter counter, std::uint64_t amount) noexcept;
  void count_puts(std::span<const Entry> entries) noexcept { put_.add(Op::put, entries); }
  void count_copy(std::uint64_t bytes) noexcept;
  void add(const NamespaceCounters& other) noexcept;
  [[nodiscard]] NamespaceSnapshot snapshot() const;

 private:
  struct Totals {
    std::atomic<std::uint64_t> entries{0};
    std::atomic<std::uint64_t> succeeded{0};
    std::atomic<std::uint64_t> bytes{0};

    void add(Op op, std::span<const Entry> added) noexcept;
    void add(const Totals& other) noexcept;
  };
  Totals get_;
  Totals put_;
  Totals exists_;
  std::atomic<std::uint64_t> prompt_hits_{0};
  std::atomic<std::uint64_t> bytes_copied_{0};
  std::atomic<std::uint64_t> reads_{0};    // GET requests with at least one hit
  std::atomic<std::uint64_t> read_us_{0};  // the sum of their durations
  std::array<std::atomic<std::uint64_t>, wire::kMissReasonNames.size()> misses_{};
  std::array<std::atomic<std::uint64_t>, wire::kEngineCounterNames.size()> engine_counters_{};
  LatencyBuckets<std::atomic<std::uint64_t>> lookup_latency_{};
};

// The counters of each namespace. Without secrets, clients can choose any number of names, so all namespaces
// after the first kLimit share one entry. Thread-safe.
class NamespaceMetrics {
 public:
  static constexpr std::size_t kLimit = 64;
  static constexpr const char* kOverflowName = "__other__";

  // Returns the namespace's counters. With `has_secret`, kLimit does not apply.
  [[nodiscard]] std::shared_ptr<NamespaceCounters> counters(const std::string& name, bool has_secret);
  [[nodiscard]] std::map<std::string, NamespaceSnapshot> snapshot() const;

 private:
  mutable std::mutex mutex_;
  std::map<std::string, std::shared_ptr<NamespaceCounters>> entries_;
};

// The bytes that clients received, by the serial of the card that returned them. Unlike a card's own metrics,
// these counters omit probes, copies and invalid values, and outlive the card's place in the plan. All cards
// after the first kLimit share one entry. Thread-safe.
class DeliveredBytes {
 public:
  static constexpr std::size_t kLimit = 1024;

  void count(const Request& get, const UsableCards& cards);
  [[nodiscard]] CounterValues snapshot() const;

 private:
  mutable std::mutex mutex_;
  CounterValues bytes_;
};

}  // namespace akv::gateway
