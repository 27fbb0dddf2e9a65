// A set of free address ranges, for a next-fit allocator.
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <span>

namespace akv::memory {

using Extent = std::span<std::byte>;

// Merges adjacent extents. Each search continues where the previous one ended, which gives a freed extent
// time to merge with its neighbours. Not thread-safe.
class ExtentSet {
 public:
  void add(Extent extent);
  // Removes and returns the next extent, or only its first `max_bytes`. Requires bytes() > 0.
  [[nodiscard]] Extent take(std::size_t max_bytes);
  // Removes and returns an aligned range of kHugePageBytes. The result is empty if the set has none.
  [[nodiscard]] Extent take_huge_page();

  [[nodiscard]] std::uint64_t bytes() const noexcept { return bytes_; }

 private:
  using Extents = std::map<std::byte*, Extent>;  // by start

  [[nodiscard]] Extents::iterator next_after_cursor();
  Extent cut(Extents::iterator position, std::size_t offset, std::size_t bytes);

  Extents extents_;
  std::byte* cursor_{nullptr};
  std::uint64_t bytes_{0};
};

}  // namespace akv::memory
