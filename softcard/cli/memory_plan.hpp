// Divides a memory limit among a card's index, buffers and connections. Free of I/O.
#pragma once

#include <cstdint>

#include "base/process_memory.hpp"
#include "softcard/target/config.hpp"

namespace akv::softcard {

struct MemoryConditions {
  std::uint64_t limit{0};  // bytes
  bool rdma{false};
  bool file_in_memory{false};  // on tmpfs, whose pages are charged and cannot be dropped
};

// The first three replace the settings of CardConfig, and never exceed them.
struct MemoryPlan {
  std::uint64_t max_keys{0};
  std::uint64_t buffer_bytes{0};
  std::uint32_t max_connections{0};
  ProcessMemoryLimits process{};
};

// Keeps a `max_keys` that is set. Throws std::runtime_error with the need if the card cannot fit.
[[nodiscard]] MemoryPlan plan_memory(const CardConfig& card, const MemoryConditions& conditions);

// Returns the lowest limit in bytes that plan_memory() accepts.
[[nodiscard]] std::uint64_t min_memory_limit(const CardConfig& card, bool file_in_memory);

// Returns the memory of a file card's index and eviction policy, if every key is a chain of its own.
[[nodiscard]] constexpr std::uint64_t index_memory(std::uint64_t keys) noexcept {
  return keys * 206;
}

}  // namespace akv::softcard
