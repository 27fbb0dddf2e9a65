#include "memory/extent_set.hpp"

#include <algorithm>
#include <iterator>

#include "base/huge_pages.hpp"

namespace akv::memory {
namespace {

std::byte* end_of(Extent extent) noexcept {
  return extent.data() + extent.size();
}

}  // namespace

void ExtentSet::add(Extent extent) {
  bytes_ += extent.size();
  if (const auto next = extents_.extract(end_of(extent)))
    extent = Extent(extent.data(), end_of(next.mapped()));
  const auto later = extents_.upper_bound(extent.data());
  if (later != extents_.begin()) {
    Extent& previous = std::prev(later)->second;
    if (end_of(previous) == extent.data()) {
      previous = Extent(previous.data(), end_of(extent));
      return;
    }
  }
  extents_.emplace_hint(later, extent.data(), extent);
}

Extent ExtentSet::take(std::size_t max_bytes) {
  const auto position = next_after_cursor();
  return cut(position, 0, std::min(max_bytes, position->second.size()));
}

Extent ExtentSet::take_huge_page() {
  auto position = next_after_cursor();
  for (std::size_t visited = 0; visited < extents_.size(); ++visited) {
    const std::size_t misalignment = reinterpret_cast<std::uintptr_t>(position->first) % kHugePageBytes;
    const std::size_t offset = (kHugePageBytes - misalignment) % kHugePageBytes;
    if (offset + kHugePageBytes <= position->second.size()) return cut(position, offset, kHugePageBytes);
    if (++position == extents_.end()) position = extents_.begin();
  }
  return {};
}

ExtentSet::Extents::iterator ExtentSet::next_after_cursor() {
  const auto position = extents_.lower_bound(cursor_);
  return position != extents_.end() ? position : extents_.begin();
}

Extent ExtentSet::cut(Extents::iterator position, std::size_t offset, std::size_t bytes) {
  const Extent whole = extents_.extract(position).mapped();
  for (const Extent rest : {whole.first(offset), whole.subspan(offset + bytes)}) {
    if (!rest.empty()) extents_.emplace(rest.data(), rest);
  }
  const Extent taken = whole.subspan(offset, bytes);
  cursor_ = end_of(taken);
  bytes_ -= bytes;
  return taken;
}

}  // namespace akv::memory
