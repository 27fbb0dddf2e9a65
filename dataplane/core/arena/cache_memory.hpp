// Page allocator over the private mapping that backs a read cache.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "arena/extents.hpp"

namespace akv::arena {

// Not thread-safe.
class CacheMemory {
 public:
  // Reserves `bytes` of address space (whole pages; may be 0). Pages use memory once they are written.
  // Throws std::invalid_argument or std::system_error.
  explicit CacheMemory(std::uint64_t bytes);
  ~CacheMemory();
  CacheMemory(const CacheMemory&) = delete;
  CacheMemory& operator=(const CacheMemory&) = delete;

  // Returns the first page of the range.
  [[nodiscard]] std::optional<std::uint32_t> allocate(std::uint32_t pages) { return free_.allocate(pages); }
  void free(std::uint32_t first, std::uint32_t pages) { free_.free(first, pages); }
  [[nodiscard]] std::span<std::byte> bytes(std::uint32_t first, std::size_t length) const noexcept;
  // Returns the pages' memory to the kernel. They read as zero afterwards.
  void release(std::uint32_t first, std::uint32_t pages) noexcept;
  // Releases all free pages.
  void release_free() noexcept;

  [[nodiscard]] std::uint32_t pages() const noexcept { return pages_; }

 private:
  std::uint32_t pages_;
  Extents free_;
  std::byte* base_{nullptr};
};

}  // namespace akv::arena
