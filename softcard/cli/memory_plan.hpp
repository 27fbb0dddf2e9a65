// Divides a memory limit among a card's index, buffers and connections. Performs no I/O.
#pragma once

#include <cstdint>

#include "base/process_memory.hpp"
#include "softcard/target/config.hpp"

namespace akv::softcard {

struct MemoryConditions {
  std::uint64_t limit{0};  // bytes
  bool rdma{false};
  bool tls{false};  // other hosts can connect with TLS
  // A card file is on tmpfs, whose pages count towards the limit and cannot be dropped.
  bool file_in_memory{false};
};

// The first three fields replace the CardConfig settings of the same names, and never exceed the configured
// values.
struct MemoryPlan {
  std::uint64_t max_keys{0};
  std::uint64_t buffer_bytes{0};
  std::uint32_t max_connections{0};
  ProcessMemoryLimits process{};
};

// Divides `conditions.limit`. An explicit `card.max_keys` is never lowered. If the card cannot fit, throws
// std::runtime_error with a message that states the required memory.
[[nodiscard]] MemoryPlan plan_memory(const CardConfig& card, const MemoryConditions& conditions);

// Returns the lowest limit in bytes that plan_memory() accepts.
[[nodiscard]] std::uint64_t min_memory_limit(const CardConfig& card, bool file_in_memory);

// Returns the bytes that a file card's index and eviction policy need for `keys` keys, assuming that every
// key belongs to a separate dialog.
[[nodiscard]] constexpr std::uint64_t index_memory(std::uint64_t keys) noexcept {
  return keys * 206;
}

}  // namespace akv::softcard
