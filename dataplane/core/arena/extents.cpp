#include "arena/extents.hpp"

#include <iterator>

namespace akv::arena {

Extents::Extents(std::uint32_t pages) : free_pages_(0) {
  if (pages != 0) insert(0, pages);
}

std::optional<std::uint32_t> Extents::allocate(std::uint32_t pages) {
  const auto fit = by_size_.lower_bound({pages, 0});
  if (fit == by_size_.end()) return std::nullopt;
  const auto [length, first] = *fit;
  erase(by_offset_.find(first));
  if (length > pages) insert(first + pages, length - pages);
  return first;
}

void Extents::free(std::uint32_t first, std::uint32_t pages) {
  const auto next = by_offset_.lower_bound(first);
  if (next != by_offset_.begin()) {
    const auto before = std::prev(next);
    if (before->first + before->second == first) {
      first = before->first;
      pages += before->second;
      erase(before);
    }
  }
  if (next != by_offset_.end() && first + pages == next->first) {
    pages += next->second;
    erase(next);
  }
  insert(first, pages);
}

void Extents::insert(std::uint32_t first, std::uint32_t pages) {
  by_offset_.emplace(first, pages);
  by_size_.emplace(pages, first);
  free_pages_ += pages;
}

void Extents::erase(ByOffset::iterator range) {
  free_pages_ -= range->second;
  by_size_.erase({range->second, range->first});
  by_offset_.erase(range);
}

}  // namespace akv::arena
