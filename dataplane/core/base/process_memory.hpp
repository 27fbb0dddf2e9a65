// Bounds memory that a cgroup charges to this process although no buffer holds it: the pages that malloc
// keeps after free(), and the kernel's socket buffers.
#pragma once

#include <cstdint>

namespace akv {

// Zero means no limit.
struct ProcessMemoryLimits {
  std::uint64_t heap_bytes{0};    // anonymous memory above which malloc must return its free pages
  std::uint64_t socket_bytes{0};  // kernel buffers of all sockets that have a SocketShare
};

// Applies to the whole process. Thread-safe.
void set_process_memory_limits(const ProcessMemoryLimits& limits) noexcept;

// Call before allocating a value. Values of changing sizes leave holes in the heap. These go back to the
// kernel only above the limit, because faulting pages in again costs as much as copying them. Thread-safe.
void trim_heap_before(std::uint64_t bytes) noexcept;

// One TCP socket's equal part of `socket_bytes`. The kernel tunes the buffers while the parts are large.
class SocketShare {
 public:
  // Each direction gets at least this, so that a whole segment fits on any link.
  static constexpr std::uint64_t kMinBufferBytes = std::uint64_t{64} << 10U;

  SocketShare() noexcept;
  ~SocketShare();
  SocketShare(const SocketShare&) = delete;
  SocketShare& operator=(const SocketShare&) = delete;

  // Resizes the socket's buffers if its part has changed. Cheap enough to call for every event.
  void apply(int socket) noexcept;

 private:
  std::uint64_t buffer_bytes_;
};

}  // namespace akv
