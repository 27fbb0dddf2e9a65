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

constexpr std::size_t kMinMappingBytes = std::size_t{256} << 20U;

void advise(Extent extent, int advice) noexcept {
  ::madvise(extent.data(), extent.size(), advice);
}

// Faults in the first huge page of `range`. Huge pages are enabled only during the fault. Otherwise
// khugepaged would later copy small pages into a huge page, which the kernel may not reclaim.
//
// Advice for a part of a mapping splits the mapping. The kernel joins the parts again only if they have the
// same flags and the same anon_vma, which it assigns at the first write. `range` must therefore be the whole
// mapping in the first call for that mapping.
void fault_in(Extent range) noexcept {
  advise(range, MADV_HUGEPAGE);
  for (std::size_t offset = 0; offset < kHugePageBytes; offset += page_size())
    range[offset] = std::byte{1};
  advise(range, MADV_NOHUGEPAGE);
  mark_reclaimable(range.first(kHugePageBytes));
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

// A single block that is not cold keeps grow() from reusing its huge page, so an aged pool may map up to
// kBlocksPerHugePage times the memory that it holds. Each mapping therefore adds a fixed fraction, which
// makes the number of mappings logarithmic in the pool's size.
std::size_t next_mapping_bytes(std::size_t mapped_bytes) noexcept {
  constexpr std::size_t kBlocksPerHugePage = kHugePageBytes / kBlockBytes;
  const std::size_t huge_pages = mapped_bytes / kHugePageBytes / kBlocksPerHugePage;
  return std::max(kMinMappingBytes, huge_pages * kHugePageBytes);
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
  std::unique_lock lock(mutex_);
  Extent range = cold_.take_huge_page();
  lock.unlock();
  if (range.empty()) range = add_mapping();
  if (range.empty()) return false;
  fault_in(range);
  const Extent huge_page = range.first(kHugePageBytes);
  exclude_from_heap(signed_size(huge_page));
  lock.lock();
  ready_.add(huge_page);
  if (range.size() > kHugePageBytes) cold_.add(range.subspan(kHugePageBytes));
  return true;
}

// Without MAP_NORESERVE, the kernel would refuse a mapping that is larger than the host's memory.
Extent PagePool::add_mapping() {
  try {
    const std::size_t bytes = next_mapping_bytes(mapped_bytes_);
    mappings_.push_back(map_for_huge_pages(bytes, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0));
  } catch (const std::system_error&) {
    return {};
  }
  const Extent mapping = mappings_.back();
  mapped_bytes_ += mapping.size();
  advise(mapping, MADV_DONTDUMP);
  advise(mapping, MADV_DONTFORK);
  return mapping;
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
