// Limits the memory that a cgroup charges to this process beyond its allocations: the pages that malloc keeps
// after free(), and the kernel's socket buffers.
#pragma once

#include <cstddef>
#include <cstdint>

namespace akv {

// Zero means no limit.
struct ProcessMemoryLimits {
  std::uint64_t heap_bytes{0};    // anonymous memory above which malloc must return its free pages
  std::uint64_t socket_bytes{0};  // kernel buffers of all sockets that have a SocketShare
};

// Applies to the whole process. Thread-safe.
void set_process_memory_limits(const ProcessMemoryLimits& limits) noexcept;

// Returns malloc's free pages and the idle huge-page buffers to the kernel if allocating `bytes` more would
// exceed `heap_bytes`. Call before allocating a value. Thread-safe.
//
// Values of varying sizes leave holes in the heap. Below the limit the holes are kept, because faulting pages
// in again takes as long as copying them.
void trim_heap_before(std::uint64_t bytes) noexcept;

// Adds `change` to the resident bytes that do not count towards `heap_bytes`, because the kernel can reclaim
// them. Thread-safe.
void exclude_from_heap(std::int64_t change) noexcept;

// Limits a TCP socket's buffers to an equal share of `socket_bytes`. The kernel autotunes the buffers until
// the share first falls below 8 MiB per buffer. From then on, apply() sets their size.
class SocketShare {
 public:
  // Minimum size of the send buffer and of the receive buffer, so that a whole TCP packet fits on any link.
  static constexpr std::uint64_t kMinBufferBytes = std::uint64_t{64} << 10U;

  SocketShare() noexcept;
  ~SocketShare();
  SocketShare(const SocketShare&) = delete;
  SocketShare& operator=(const SocketShare&) = delete;

  // Resizes the socket's buffers if its share has changed. Cheap enough to call for every event.
  void apply(int socket) noexcept;
  // From now on, gives the kernel only what remains of the share after staging_bytes() in each direction.
  void reserve_staging(int socket) noexcept;
  // Returns the size of a buffer in this process for the socket's data: a multiple of 16 KiB.
  [[nodiscard]] std::size_t staging_bytes() const noexcept;

 private:
  std::uint64_t buffer_bytes_;
  bool has_staging_{false};
};

}  // namespace akv
