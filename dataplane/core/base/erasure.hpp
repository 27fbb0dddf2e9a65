// Erases the buffers through which values pass, which would otherwise keep them beyond a maximum age.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstring>
#include <span>

namespace akv {

// Set before the first value arrives, in a process that enforces a maximum age.
inline std::atomic<bool> erases_used_buffers{false};

// Call it before a buffer that has held a value is freed, or is kept for reuse.
inline void erase_used_buffer(std::span<std::byte> buffer) noexcept {
  // The compiler would remove a memset() of memory that is about to be freed.
  if (erases_used_buffers.load(std::memory_order_relaxed)) ::explicit_bzero(buffer.data(), buffer.size());
}

}  // namespace akv
