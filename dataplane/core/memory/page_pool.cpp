#include "memory/page_pool.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <array>
#include <system_error>

#include "base/huge_pages.hpp"
#include "base/page_size.hpp"
#include "base/process_memory.hpp"

namespace akv::memory {
namespace {

// The pool maps large ranges and never unmaps them, because a process may have only 65,530 mappings.
constexpr std::size_t kMappingBytes = std::size_t{256} << 20U;

void advise(Extent extent, int advice) noexcept {
  ::madvise(extent.data(), extent.size(), advice);
}

// Huge pages are enabled only during the fault. Otherwise khugepaged would later copy small pages into a
// huge page, which the kernel may not reclaim.
void fault_in(Extent huge_page) noexcept {
  advise(huge_page, MADV_HUGEPAGE);
  for (std::size_t offset = 0; offset < huge_page.size(); offset += page_size())
    huge_page[offset] = std::byte{1};
  advise(huge_page, MADV_NOHUGEPAGE);
  mark_reclaimable(huge_page);
}

std::int64_t signed_size(Extent extent) noexcept {
  return static_cast<std::int64_t>(extent.size());
}

}  // namespace

bool is_resident(Extent extent) noexcept {
  std::array<unsigned char, 4096> flags;
  while (!extent.empty()) {
    const std::size_t pages = std::min(flags.size(), extent.size() / page_size());
    // If the call fails, assume that the pages exist. The checksum of a read still detects their loss.
    if (::mincore(extent.data(), pages * page_size(), flags.data()) != 0) return true;
    if (std::ranges::count(std::span(flags).first(pages), 0) != 0) return false;
    extent = extent.subspan(pages * page_size());
  }
  return true;
}

// Marks whole huge pages, because the kernel splits a huge page of which only a part is marked. The range
// may include blocks that another thread is writing, which is safe, because every read is verified.
void mark_reclaimable(Extent extent) noexcept {
  const std::size_t head = reinterpret_cast<std::uintptr_t>(extent.data()) % kHugePageBytes;
  const std::size_t huge_pages = (head + extent.size() + kHugePageBytes - 1) / kHugePageBytes;
  advise({extent.data() - head, huge_pages * kHugePageBytes}, MADV_FREE);
}

PagePool::~PagePool() {
  exclude_from_heap(-static_cast<std::int64_t>(ready_.bytes()));
  for (const Extent mapping : mappings_)
    ::munmap(mapping.data(), mapping.size());
}

std::vector<Extent> PagePool::take(std::size_t bytes) {
  std::vector<Extent> extents;
  const std::lock_guard lock(mutex_);
  if (ready_.bytes() < bytes) return extents;
  used_bytes_ += bytes;
  for (std::size_t missing = bytes; missing != 0; missing -= extents.back().size())
    extents.push_back(ready_.take(missing));
  return extents;
}

bool PagePool::give_back(std::span<const Extent> extents) {
  bool is_intact = true;
  for (const Extent extent : extents) {
    const bool has_pages = is_resident(extent);
    if (!has_pages) {
      is_intact = false;
      exclude_from_heap(-signed_size(extent));
    }
    const std::lock_guard lock(mutex_);
    (has_pages ? ready_ : cold_).add(extent);
    used_bytes_ -= extent.size();
  }
  return is_intact;
}

// Faults in only huge pages that are entirely cold. A fault in any other huge page would give zeroed pages to
// the values that the kernel has reclaimed from it, and is_resident() could no longer detect their loss.
bool PagePool::grow() {
  const Extent huge_page = take_cold_huge_page();
  if (huge_page.empty()) return false;
  fault_in(huge_page);
  exclude_from_heap(signed_size(huge_page));
  const std::lock_guard lock(mutex_);
  ready_.add(huge_page);
  return true;
}

Extent PagePool::take_cold_huge_page() {
  const std::lock_guard lock(mutex_);
  if (const Extent huge_page = cold_.take_huge_page(); !huge_page.empty()) return huge_page;
  try {
    mappings_.push_back(map_for_huge_pages(kMappingBytes, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0));
  } catch (const std::system_error&) {
    return {};
  }
  advise(mappings_.back(), MADV_DONTDUMP);
  advise(mappings_.back(), MADV_DONTFORK);
  cold_.add(mappings_.back());
  return cold_.take_huge_page();
}

bool PagePool::shrink() {
  std::unique_lock lock(mutex_);
  const Extent huge_page = ready_.take_huge_page();
  if (huge_page.empty()) return false;
  cold_.add(huge_page);
  lock.unlock();
  advise(huge_page, MADV_DONTNEED);
  exclude_from_heap(-signed_size(huge_page));
  return true;
}

std::uint64_t PagePool::ready_bytes() const {
  const std::lock_guard lock(mutex_);
  return ready_.bytes();
}

}  // namespace akv::memory
