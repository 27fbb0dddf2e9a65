// The system calls for the memory tier's pages, which are private and which the kernel may take at any time.
#pragma once

#include <cstddef>
#include <span>

namespace akv::memory {

using Extent = std::span<std::byte>;

// Returns address space without pages, aligned to kHugePageBytes. Release it with munmap(). Throws
// std::system_error.
[[nodiscard]] Extent map_pages(std::size_t bytes);

// Allow huge pages in a range only during its fault_in(). Otherwise khugepaged would later copy small pages
// into a huge page, which the kernel may not reclaim. This call waits for the faults of all other threads,
// and meanwhile blocks the other functions of this file.
void allow_huge_pages(Extent extent, bool allowed) noexcept;

// Gives `extent` reclaimable pages.
void fault_in(Extent extent) noexcept;

// Returns the pages of `extent`, which lies within one huge page, to the kernel.
void release_pages(Extent extent) noexcept;

// Overwrites `extent`, which lies within one huge page, with zeros. Faults no page in.
void erase_pages(Extent extent) noexcept;

// Returns false if the kernel has reclaimed a page of `extent`, which lies within one huge page.
[[nodiscard]] bool is_resident(Extent extent) noexcept;

// Lets the kernel discard the pages instead of swapping or killing a process (MADV_FREE). They keep their
// contents until then, and read as zeros afterwards. A write cancels the permission, so call this after each.
void mark_reclaimable(Extent extent) noexcept;

}  // namespace akv::memory
