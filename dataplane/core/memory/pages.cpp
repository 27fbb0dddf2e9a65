#include "memory/pages.hpp"

#include <sys/mman.h>

#include <array>
#include <cstdint>
#include <cstring>

#include "base/huge_pages.hpp"
#include "base/page_size.hpp"

namespace akv::memory {
namespace {

constexpr int kPopulateWrite = 23;  // MADV_POPULATE_WRITE, which the headers of manylinux lack
constexpr std::size_t kMinPageBytes = 4096;

bool advise(Extent extent, int advice) noexcept {
  return ::madvise(extent.data(), extent.size(), advice) == 0;
}

// One call is faster than a fault for each small page, but needs Linux 5.14.
void populate(Extent extent) noexcept {
  if (advise(extent, kPopulateWrite)) return;
  for (std::size_t offset = 0; offset < extent.size(); offset += page_size())
    extent[offset] = std::byte{1};
}

}  // namespace

Extent map_pages(std::size_t bytes) {
  // Without MAP_NORESERVE, the kernel would refuse a mapping that is larger than the host's memory.
  const Extent mapping = map_for_huge_pages(bytes, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  advise(mapping, MADV_DONTDUMP);
  advise(mapping, MADV_DONTFORK);
  advise(mapping, MADV_NOHUGEPAGE);
  // The kernel ignores reads of such a mapping when it chooses pages to keep. It would otherwise move the
  // pages to its active list, which a kubelet counts as a pod's working set.
  advise(mapping, MADV_SEQUENTIAL);
  // allow_huge_pages() splits the mapping. The kernel joins the parts again only if they have the same
  // anon_vma, which it assigns at the first write, so that write must come before the first split.
  const Extent last_page = mapping.last(page_size());
  populate(last_page);
  advise(last_page, MADV_DONTNEED);
  return mapping;
}

void allow_huge_pages(Extent extent, bool allowed) noexcept {
  advise(extent, allowed ? MADV_HUGEPAGE : MADV_NOHUGEPAGE);
}

void fault_in(Extent extent) noexcept {
  populate(extent);
  mark_reclaimable(extent);
}

// MADV_DONTNEED alone frees no part of a huge page until memory is short. MADV_FREE splits the page at once.
void release_pages(Extent extent) noexcept {
  if (extent.size() < kHugePageBytes) advise(extent, MADV_FREE);
  advise(extent, MADV_DONTNEED);
}

void erase_pages(Extent extent) noexcept {
  if (is_resident(extent)) {
    std::memset(extent.data(), 0, extent.size());
    return mark_reclaimable(extent);
  }
  for (std::size_t offset = 0; offset < extent.size(); offset += page_size()) {
    const Extent page = extent.subspan(offset, page_size());
    if (is_resident(page)) std::memset(page.data(), 0, page.size());
  }
  release_pages(extent);  // A page that is not resident may be in swap.
}

bool is_resident(Extent extent) noexcept {
  std::array<unsigned char, kHugePageBytes / kMinPageBytes> flags;
  // If the call fails, assume that the pages exist. The checksum of a read still detects their loss.
  if (::mincore(extent.data(), extent.size(), flags.data()) != 0) return true;
  return std::memchr(flags.data(), 0, extent.size() / page_size()) == nullptr;
}

// Marks whole huge pages, because the kernel splits a huge page of which only a part is marked. The range
// may include blocks that another thread is writing, which is safe, because every read is verified.
void mark_reclaimable(Extent extent) noexcept {
  const std::size_t head = reinterpret_cast<std::uintptr_t>(extent.data()) % kHugePageBytes;
  const std::size_t huge_pages = (head + extent.size() + kHugePageBytes - 1) / kHugePageBytes;
  advise({extent.data() - head, huge_pages * kHugePageBytes}, MADV_FREE);
}

}  // namespace akv::memory
