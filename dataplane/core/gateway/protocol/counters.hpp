// The counters that STATS reports. docs/internals/protocol.md defines them.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <string_view>

namespace akv::gateway {

// clang-format off
#define AKV_COUNTERS(X)                                                                                     \
  X(gets) X(hits) X(misses) X(gets_too_small) X(hits_discarded) X(bytes_read)                               \
  X(miss_no_card) X(miss_not_found) X(miss_timeout) X(miss_disconnected) X(miss_card_error)                 \
  X(miss_deadline) X(miss_cancelled) X(miss_quarantined) X(miss_memory_lost) X(miss_too_large)              \
  X(miss_envelope_short) X(miss_envelope_magic) X(miss_envelope_version) X(miss_envelope_crc)               \
  X(miss_envelope_namespace) X(miss_envelope_key) X(miss_envelope_segment) X(miss_envelope_length)          \
  X(miss_payload_crc) X(miss_incomplete) X(invalid_values_removed)                                          \
  X(puts) X(stored) X(lost_puts) X(puts_too_large) X(bytes_written)                                         \
  X(lost_no_card) X(lost_no_space) X(lost_timeout) X(lost_disconnected) X(lost_card_error)                  \
  X(lost_deadline) X(lost_cancelled) X(lost_quarantined) X(lost_memory_lost)                                \
  X(exists_keys) X(exists_present) X(exists_unanswered) X(lookup_timeouts)                                  \
  X(prefix_blocks_copied) X(prefix_copies_failed) X(deletes) X(deletes_failed)                              \
  X(lost_rate_limited) X(miss_authentication) X(drained_blocks) X(drain_failures) X(namespace_clears)       \
  X(puts_duplicate) X(prefix_blocks_refreshed) X(bytes_copied) X(lost_backlog_full) X(lost_behind_gap)      \
  X(memory_hits) X(memory_bytes_read) X(memory_fills_skipped) X(memory_bytes_reclaimed)                     \
  X(inline_entries) X(bad_buffers) X(late_releases)                                                         \
  X(regions_registered) X(regions_refused) X(regions_broken)                                                \
  X(sessions_opened) X(sessions_closed) X(sessions_refused) X(sessions_stalled) X(auth_failures)            \
  X(busy) X(no_memory) X(bad_requests) X(protocol_errors) X(busy_ns) X(tenant_requests_refused)
// clang-format on

#define AKV_COUNTER_ENUMERATOR(name) name,
#define AKV_COUNTER_NAME(name) std::string_view(#name),
enum class Counter : std::uint8_t { AKV_COUNTERS(AKV_COUNTER_ENUMERATOR) };
inline constexpr std::array kCounterNames{AKV_COUNTERS(AKV_COUNTER_NAME)};
#undef AKV_COUNTER_NAME
#undef AKV_COUNTER_ENUMERATOR
#undef AKV_COUNTERS

// One worker's counters. Only that worker writes them; any thread may read them.
class Counters {
 public:
  void add(Counter counter, std::uint64_t amount = 1) noexcept {
    auto& value = cell(counter);
    // With a single writer, load and store avoid the cost of a locked instruction.
    value.store(value.load(std::memory_order_relaxed) + amount, std::memory_order_relaxed);
  }
  [[nodiscard]] std::uint64_t get(Counter counter) const noexcept {
    return values_[static_cast<std::size_t>(counter)].load(std::memory_order_relaxed);
  }
  [[nodiscard]] std::atomic<std::uint64_t>& cell(Counter counter) noexcept {
    return values_[static_cast<std::size_t>(counter)];
  }

 private:
  std::array<std::atomic<std::uint64_t>, kCounterNames.size()> values_{};
};

}  // namespace akv::gateway
