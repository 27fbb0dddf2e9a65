// Memory that the kernel can back with transparent huge pages. Direct I/O pins and describes a buffer page by
// page, so huge pages make large transfers much cheaper. A host without huge pages uses ordinary pages.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace akv {

inline constexpr std::uint64_t kHugePageBytes = 2U << 20U;

// Like mmap() for reading and writing, but the address and `offset` are equal modulo kHugePageBytes, because
// the kernel maps a huge page as a whole only at such an address. Release the mapping with munmap(). Throws
// std::system_error.
[[nodiscard]] std::span<std::byte> map_for_huge_pages(std::size_t bytes, int flags, int fd,
                                                      std::uint64_t offset);

// The functions below share one pool of buffers per process, and are thread-safe. The pool keeps released
// buffers for reuse, because the kernel needs as long to clear new pages as a copy needs to fill them.

// Returns an uninitialized, page-aligned buffer of at least `bytes`. Throws std::bad_alloc.
[[nodiscard]] std::span<std::byte> acquire_huge_buffer(std::size_t bytes);
// Returns a result of acquire_huge_buffer() to the pool.
void release_huge_buffer(std::span<std::byte> buffer) noexcept;
// Returns the pool's idle buffers to the kernel.
void free_idle_huge_buffers() noexcept;

}  // namespace akv
