#include "base/huge_pages.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <cerrno>
#include <deque>
#include <mutex>
#include <new>
#include <system_error>

#include "base/page_size.hpp"

namespace akv {
namespace {

// Buffer sizes are multiples of this step, so that values of nearly equal size can use each other's buffers.
// Only the whole huge pages within a buffer are huge, so a buffer occupies no more memory than its size.
constexpr std::size_t kBufferStepBytes = std::size_t{64} << 10U;
constexpr std::size_t kMaxIdleBytes = std::size_t{256} << 20U;

class IdleBuffers {
 public:
  // Removes and returns the most recently added buffer of this size, or returns an empty span.
  std::span<std::byte> take(std::size_t size) noexcept {
    const std::lock_guard lock(mutex_);
    const auto found = std::ranges::find(buffers_, size, [](const auto& buffer) { return buffer.size(); });
    if (found == buffers_.end()) return {};
    const auto buffer = *found;
    buffers_.erase(found);
    bytes_ -= size;
    return buffer;
  }

  void add(std::span<std::byte> buffer) noexcept {
    try {
      const std::lock_guard lock(mutex_);
      buffers_.push_front(buffer);
      bytes_ += buffer.size();
    } catch (const std::bad_alloc&) {
      ::munmap(buffer.data(), buffer.size());
    }
  }

  // Unmaps the oldest buffers until at most `limit` bytes remain.
  void shrink_to(std::size_t limit) noexcept {
    const std::lock_guard lock(mutex_);
    for (; bytes_ > limit; buffers_.pop_back()) {
      ::munmap(buffers_.back().data(), buffers_.back().size());
      bytes_ -= buffers_.back().size();
    }
  }

 private:
  std::mutex mutex_;
  std::deque<std::span<std::byte>> buffers_;  // newest first
  std::size_t bytes_{0};
};

IdleBuffers& idle_buffers() {
  static IdleBuffers buffers;
  return buffers;
}

std::byte* map_or_throw(void* address, std::size_t bytes, int protection, int flags, int fd,
                        std::uint64_t offset) {
  void* const memory = ::mmap(address, bytes, protection, flags, fd, static_cast<off_t>(offset));
  if (memory == MAP_FAILED) throw std::system_error(errno, std::generic_category(), "mmap");
  return static_cast<std::byte*>(memory);
}

// Returns the distance from `address` to the next address that is equal to `offset` modulo kHugePageBytes.
std::size_t distance_to_alignment(const std::byte* address, std::uint64_t offset) noexcept {
  return (offset - reinterpret_cast<std::uintptr_t>(address)) % kHugePageBytes;
}

}  // namespace

std::span<std::byte> map_for_huge_pages(std::size_t bytes, int flags, int fd, std::uint64_t offset) {
  constexpr int protection = PROT_READ | PROT_WRITE;
  // Let the kernel choose first, because only the kernel knows the alignment that a file in hugetlbfs needs.
  std::byte* const chosen = map_or_throw(nullptr, bytes, protection, flags, fd, offset);
  if (distance_to_alignment(chosen, offset) == 0) return {chosen, bytes};
  ::munmap(chosen, bytes);

  // Reserve a larger range, trim it to the aligned part, and replace that part with the mapping.
  const std::size_t length = (bytes + page_size() - 1) / page_size() * page_size();
  std::byte* const range =
      map_or_throw(nullptr, length + kHugePageBytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  const std::size_t head = distance_to_alignment(range, offset);
  if (head != 0) ::munmap(range, head);
  ::munmap(range + head + length, kHugePageBytes - head);
  try {
    return {map_or_throw(range + head, bytes, protection, flags | MAP_FIXED, fd, offset), bytes};
  } catch (const std::system_error&) {
    ::munmap(range + head, length);
    throw;
  }
}

std::span<std::byte> acquire_huge_buffer(std::size_t bytes) {
  const std::size_t size = (bytes + kBufferStepBytes - 1) / kBufferStepBytes * kBufferStepBytes;
  if (const auto idle = idle_buffers().take(size); !idle.empty()) return idle;
  try {
    const auto buffer = map_for_huge_pages(size, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    ::madvise(buffer.data(), buffer.size(), MADV_HUGEPAGE);
    return buffer;
  } catch (const std::system_error&) {
    throw std::bad_alloc();
  }
}

void release_huge_buffer(std::span<std::byte> buffer) noexcept {
  idle_buffers().add(buffer);
  idle_buffers().shrink_to(kMaxIdleBytes);
}

void free_idle_huge_buffers() noexcept {
  idle_buffers().shrink_to(0);
}

}  // namespace akv
