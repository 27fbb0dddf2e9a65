// Limits logging to the 1st, 2nd, 4th, 8th, ... occurrence of an error.
#pragma once

#include <atomic>
#include <bit>
#include <cstdint>

namespace akv::softcard {

// Thread-safe.
class LogRateLimiter {
 public:
  // Counts an occurrence. Returns the number of occurrences so far if this one should be logged, or else 0.
  [[nodiscard]] std::uint64_t count() noexcept {
    const std::uint64_t occurrences = occurrences_.fetch_add(1, std::memory_order_relaxed) + 1;
    return std::has_single_bit(occurrences) ? occurrences : 0;
  }

 private:
  std::atomic<std::uint64_t> occurrences_{0};
};

}  // namespace akv::softcard
