// The per-card metrics. Every metric in AKV_CARD_METRICS is exported to the status file automatically.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string_view>

#include "base/latency_buckets.hpp"

namespace akv::card {

// X(field, name after "xkv_gateway_storage_group_", help). Names that end in "_total" are counters.
// clang-format off
#define AKV_CARD_METRICS(X)                                                                          \
  X(reconnects, "reconnects_total", "Reconnections to the card.")                                    \
  X(timeouts, "timeouts_total", "Commands that timed out.")                                          \
  X(errors, "errors_total", "Commands that failed with an unexpected NVMe status.")                  \
  X(retrieves, "gets_total", "Blocks requested from the card.")                                      \
  X(hits, "hits_total", "Blocks found on the card.")                                                 \
  X(prompt_hits, "prompt_hits_total", "Blocks of prompts that lookups found on the card.")           \
  X(stores, "puts_total", "Blocks written to the card.")                                             \
  X(bytes_in, "read_bytes_total", "Bytes received from the card.")                                   \
  X(bytes_out, "written_bytes_total", "Bytes sent to the card.")                                     \
  X(bounce_copies, "bounce_copies_total", "Commands whose data was copied through a bounce buffer.") \
  X(local_gets, "local_gets_total", "Blocks that the gateway read from the drives itself.")          \
  X(local_bytes, "local_read_bytes_total", "Bytes that the gateway read from the drives.")           \
  X(local_errors, "local_read_errors_total", "Failed local reads, retried through the card.")        \
  X(skipped_small, "local_skipped_small_total", "Blocks too small for a local read.")                \
  X(skipped_unaligned, "local_skipped_unaligned_total", "Blocks whose buffer was not aligned.")      \
  X(skipped_other, "local_skipped_other_total", "Blocks not read locally for another reason.")       \
  X(local_puts, "local_puts_total", "Blocks that the card copied from shared memory.")               \
  X(local_written, "local_written_bytes_total", "Bytes that the card copied from shared memory.")    \
  X(queue_ns, "queue_ns_total", "Time that gets and puts waited in the gateway and on the link.")    \
  X(inflight, "queue_depth", "Commands in flight.")                                                  \
  X(strikes, "strikes", "Consecutive command timeouts.")                                             \
  X(eviction_age_ms, "eviction_age_ms", "Mean time for which evicted blocks had been unused.")       \
  X(since_eviction_ms, "since_eviction_ms", "Time since the card last evicted a block.")             \
  X(max_age_ms, "max_age_ms", "Maximum age that the card enforces.")                                 \
  X(oldest_age_ms, "oldest_age_ms", "Age of the oldest block that the card has not erased.")         \
  X(drive_written, "drive_written_bytes_total", "Bytes that the card wrote to its drive.")           \
  X(drive_stored, "drive_stored_bytes_total", "Bytes that all gateways stored on the card.")         \
  X(amplification_milli, "write_amplification_milli", "Bytes written per byte stored, so far.")      \
  X(rated_dwpd_milli, "rated_dwpd_milli", "Drive writes per day that the card is rated for.")        \
  X(drive_bytes, "drive_size_bytes", "Size of the drives that the card's rating applies to.")        \
  X(full, "full", "1 while a software card is full, so that new blocks evict others.")               \
  X(capacity_bytes, "capacity_bytes", "Size of the card's KV namespace.")                            \
  X(used_bytes, "used_bytes", "Space in use on the card, by all gateways.")
// clang-format on

// Single-writer counter that any thread may read. A plain load and store avoids a locked read-modify-write.
class Counter {
 public:
  void add(std::uint64_t amount = 1) noexcept {
    value_.store(value_.load(std::memory_order_relaxed) + amount, std::memory_order_relaxed);
  }
  void subtract(std::uint64_t amount) noexcept {
    value_.store(value_.load(std::memory_order_relaxed) - amount, std::memory_order_relaxed);
  }
  [[nodiscard]] std::uint64_t get() const noexcept { return value_.load(std::memory_order_relaxed); }

 private:
  std::atomic<std::uint64_t> value_{0};
};

#define AKV_CARD_METRIC_FIELD(field, name, help) Value field{};
template <typename Value>
struct CardMetricFields {
  AKV_CARD_METRICS(AKV_CARD_METRIC_FIELD)
  LatencyBuckets<Value> lookup_latency{};  // Exist commands, by the time until their answer or timeout
};
#undef AKV_CARD_METRIC_FIELD

// Each worker has its own counters for each card. A CardSnapshot contains their sums.
struct alignas(64) CardCounters : CardMetricFields<Counter> {};
using CardMetrics = CardMetricFields<std::uint64_t>;

struct CardMetricInfo {
  std::string_view name;
  std::string_view help;
  Counter CardCounters::* counter;
  std::uint64_t CardMetrics::* value;
};

#define AKV_CARD_METRIC_INFO(field, name, help) \
  CardMetricInfo{name, help, &CardCounters::field, &CardMetrics::field},
inline constexpr std::array kCardMetrics{AKV_CARD_METRICS(AKV_CARD_METRIC_INFO)};
#undef AKV_CARD_METRIC_INFO
#undef AKV_CARD_METRICS

inline void accumulate(CardMetrics& sums, const CardCounters& counters) noexcept {
  for (const CardMetricInfo& metric : kCardMetrics)
    sums.*metric.value += (counters.*metric.counter).get();
  for (std::size_t i = 0; i < sums.lookup_latency.size(); ++i)
    sums.lookup_latency[i] += counters.lookup_latency[i].get();
}

// Returns false for a capacity, usage, eviction, age or wear metric that the card has not reported.
[[nodiscard]] inline bool is_known(const CardMetrics& values, const CardMetricInfo& metric) noexcept {
  if (metric.value == &CardMetrics::eviction_age_ms || metric.value == &CardMetrics::since_eviction_ms)
    return values.eviction_age_ms != 0;
  if (metric.value == &CardMetrics::max_age_ms || metric.value == &CardMetrics::oldest_age_ms)
    return values.max_age_ms != 0;
  if (metric.value == &CardMetrics::drive_bytes) return values.drive_bytes != 0;
  if (metric.value == &CardMetrics::amplification_milli) return values.drive_stored != 0;
  if (metric.value == &CardMetrics::drive_written || metric.value == &CardMetrics::drive_stored ||
      metric.value == &CardMetrics::rated_dwpd_milli)
    return values.rated_dwpd_milli != 0;
  const bool reported = metric.value == &CardMetrics::capacity_bytes ||
                        metric.value == &CardMetrics::used_bytes || metric.value == &CardMetrics::full;
  return !reported || values.capacity_bytes != 0;
}

}  // namespace akv::card
