// SIGBUS protection for shared mappings of files that another process may truncate.
#pragma once

#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <span>

namespace akv {

// A MAP_SHARED mapping that survives truncation of its file. On the first SIGBUS, the whole mapping is
// replaced by anonymous zero pages. Readers must call broken() after reading, and discard the data if the
// mapping is broken.
class GuardedMapping {
 public:
  static constexpr std::size_t kMaxMappings = 4096;

  // Maps `bytes` (at least 1) at `offset`, read-write. Throws std::system_error if mmap() fails, or with
  // ENOSPC if kMaxMappings already exist.
  GuardedMapping(int fd, std::uint64_t offset, std::size_t bytes);
  ~GuardedMapping();
  GuardedMapping(const GuardedMapping&) = delete;
  GuardedMapping& operator=(const GuardedMapping&) = delete;

  [[nodiscard]] std::span<std::byte> bytes() const noexcept { return bytes_; }
  // Replaces the file's pages with anonymous pages at the same addresses. The call can take seconds.
  void discard() noexcept;
  // Returns true after discard(), or once an access has raised SIGBUS. Thread-safe.
  [[nodiscard]] bool broken() const noexcept;

 private:
  void drop_pages() noexcept;

  std::span<std::byte> bytes_;
  std::size_t slot_;
};

// Reads one byte per page to trigger the SIGBUS handler on truncated mappings. A system call fails with
// EFAULT instead of raising the signal, so call touch_pages() before retrying the system call.
void touch_pages(std::span<const iovec> vectors) noexcept;

}  // namespace akv
