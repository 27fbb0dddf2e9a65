// Fixed-queue-depth load generator.
#pragma once

#include <chrono>
#include <cstdint>
#include <vector>

#include "target.hpp"

namespace akv::loadgen {

enum class Op : std::uint8_t { read, write };

struct LoadConfig {
  Op op{Op::read};
  std::uint32_t io_bytes{65536};
  std::uint32_t depth{1};
  std::uint64_t span_bytes{0};  // working set, accessed sequentially with wraparound
  std::uint64_t offset_bytes{0};
  std::uint64_t max_inflight_bytes{0};  // 0: limited only by depth
  std::chrono::milliseconds duration{1000};
  bool once{false};  // one pass over the working set instead of `duration`
};

struct LoadResult {
  std::uint64_t ios{0};
  std::uint64_t errors{0};
  std::chrono::nanoseconds elapsed{0};
  std::chrono::nanoseconds cpu{0};          // user and system time of this process
  std::vector<std::uint32_t> latencies_us;  // sorted; the first million commands
};

// Runs the load. The caller validates sizes against Target::info(). Throws LoadError on a disconnect or
// after ten seconds without a completion.
[[nodiscard]] LoadResult run_load(Reactor& reactor, Target& target, const LoadConfig& config);

// Writes the whole working set once, before a read benchmark. Throws LoadError on failure.
void fill(Reactor& reactor, Target& target, const LoadConfig& config);

}  // namespace akv::loadgen
