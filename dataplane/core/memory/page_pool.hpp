// Private memory that is faulted in before it is needed, and that the kernel may take back at any time.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <span>
#include <vector>

#include "memory/extent_set.hpp"

namespace akv::memory {

// The unit of allocation. It bounds the number of values, whose index is ordinary heap memory, and is a
// multiple of every architecture's page size.
inline constexpr std::size_t kBlockBytes = std::size_t{64} << 10U;

// Returns false if the kernel has reclaimed a page of `extent`. Does not touch the pages, because the kernel
// would then keep exactly the pages that were checked.
[[nodiscard]] bool is_resident(Extent extent) noexcept;

// Lets the kernel discard the pages instead of swapping or killing a process (MADV_FREE). They keep their
// contents until then, and read as zeros afterwards. A write cancels the permission, so call this after each.
void mark_reclaimable(Extent extent) noexcept;

// Returns the size of the next mapping of a pool that has mapped `mapped_bytes`. The sizes grow, because a
// process may have only 65,530 mappings by default (vm.max_map_count).
[[nodiscard]] std::size_t next_mapping_bytes(std::size_t mapped_bytes) noexcept;

// Every block of the pool's mappings is in one of three states: used by a value, ready (faulted in and
// free), or cold (free and without pages). Only grow() causes page faults. Thread-safe, but only one thread
// may call grow() and shrink().
class PagePool {
 public:
  PagePool() = default;
  ~PagePool();
  PagePool(const PagePool&) = delete;
  PagePool& operator=(const PagePool&) = delete;

  // Takes ready blocks for `bytes`, which is a multiple of kBlockBytes. Returns nothing if too few are ready.
  [[nodiscard]] std::vector<Extent> take(std::size_t bytes);
  // Frees the result of take(). Returns false if the kernel has reclaimed a part of it.
  bool give_back(std::span<const Extent> extents);

  // Makes kHugePageBytes ready. Returns false if the process may map no more memory.
  [[nodiscard]] bool grow();
  // Returns kHugePageBytes of ready blocks to the kernel. Returns false if no such range is ready.
  [[nodiscard]] bool shrink();

  [[nodiscard]] std::uint64_t used_bytes() const noexcept { return used_bytes_; }
  [[nodiscard]] std::uint64_t ready_bytes() const;

 private:
  // Returns a new mapping, or an empty extent if the process may map no more memory.
  [[nodiscard]] Extent add_mapping();

  // Only grow() uses these two, so they need no lock.
  std::vector<Extent> mappings_;
  std::size_t mapped_bytes_{0};

  mutable std::mutex mutex_;
  ExtentSet ready_;
  ExtentSet cold_;
  std::atomic<std::uint64_t> used_bytes_{0};
};

}  // namespace akv::memory
