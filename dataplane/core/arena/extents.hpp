// Best-fit allocator of page ranges that coalesces free neighbours.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <utility>

namespace akv::arena {

// Counts in pages; not thread-safe.
class Extents {
 public:
  explicit Extents(std::uint32_t pages);

  // Returns the first page of a range of `pages` (>= 1), or nullopt if no free range is long enough.
  [[nodiscard]] std::optional<std::uint32_t> allocate(std::uint32_t pages);
  // The range must come from allocate().
  void free(std::uint32_t first, std::uint32_t pages);

  [[nodiscard]] std::uint32_t free_pages() const noexcept { return free_pages_; }
  // Calls visit(first_page, pages) for each free range, in address order.
  template <typename Visit>
  void for_each_free(Visit visit) const {
    for (const auto& [first, pages] : by_offset_)
      visit(first, pages);
  }
  // Number of free ranges; 1 when everything is free.
  [[nodiscard]] std::size_t free_ranges() const noexcept { return by_offset_.size(); }

 private:
  using ByOffset = std::map<std::uint32_t, std::uint32_t>;

  void insert(std::uint32_t first, std::uint32_t pages);
  void erase(ByOffset::iterator range);

  ByOffset by_offset_;                                         // first page -> pages
  std::set<std::pair<std::uint32_t, std::uint32_t>> by_size_;  // (pages, first page)
  std::uint32_t free_pages_;
};

}  // namespace akv::arena
