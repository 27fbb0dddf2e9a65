// Contiguous memory for a value on its way to a card, if the value's own memory cannot be sent.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>

#include "arena/budget.hpp"
#include "arena/region.hpp"

namespace akv::gateway {

struct BounceBuffer {
  // Returns an empty buffer if the budget or the heap is exhausted.
  [[nodiscard]] static BounceBuffer on_heap(arena::Budget& budget, std::size_t size);
  [[nodiscard]] explicit operator bool() const noexcept { return owner != nullptr; }

  std::shared_ptr<void> owner{};
  std::span<std::byte> bytes{};
  std::optional<SharedLocation> location{};  // set if a card on this host can copy the bytes itself
};

// Reuses buffers in shared memory, which cost half of the CPU time of a write over loopback TCP. Thread-safe.
// No buffer may outlive the pool.
class BouncePool {
 public:
  // The pool keeps up to a quarter of `heap`.
  explicit BouncePool(arena::Budget& heap) noexcept : heap_(heap) {}

  // Returns an empty buffer if `size` is too small for a local write, or the pool is exhausted.
  [[nodiscard]] BounceBuffer take(std::size_t size);
  [[nodiscard]] std::uint64_t bytes() const noexcept { return bytes_; }

 private:
  [[nodiscard]] std::shared_ptr<arena::MappedFile> find_or_create(std::size_t size);

  arena::Budget& heap_;
  std::atomic<std::uint64_t> bytes_{0};
  std::mutex mutex_;
  std::multimap<std::size_t, std::shared_ptr<arena::MappedFile>> free_;  // by size
};

}  // namespace akv::gateway
