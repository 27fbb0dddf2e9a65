#include "base/process_memory.hpp"

#include <linux/tcp.h>
#include <malloc.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <fstream>
#include <new>

#include "base/huge_pages.hpp"
#include "base/page_size.hpp"

namespace akv {
namespace {

constexpr std::uint64_t kBytesPerHeapCheck = std::uint64_t{8} << 20U;
// Upper limit for a socket's buffer: the bytes that a gateway keeps in flight on one connection of a local
// network.
constexpr std::uint64_t kAmpleBufferBytes = std::uint64_t{8} << 20U;
// Minimum buffer size, as a multiple of the TCP MSS. With a smaller buffer, the sender waits for delayed
// acknowledgements. The minimum matters on loopback, where the MSS is 64 KiB.
constexpr std::uint64_t kMinPacketsPerBuffer = 4;
// A larger staging buffer saves no more time in system calls, and does not stay in the CPU's cache.
constexpr std::uint64_t kMaxStagingBytes = std::uint64_t{256} << 10U;

std::atomic<std::uint64_t> heap_limit{0};
std::atomic<std::uint64_t> unchecked_bytes{0};
std::atomic<std::uint64_t> excluded_bytes{0};
std::atomic<std::uint64_t> socket_limit{0};
std::atomic<std::uint64_t> socket_count{0};

std::uint64_t anonymous_bytes() {
  std::uint64_t mapped = 0;
  std::uint64_t resident = 0;
  std::uint64_t file_backed = 0;
  std::ifstream("/proc/self/statm") >> mapped >> resident >> file_backed;
  return (resident - file_backed) * page_size();
}

void trim_heap() noexcept {
  free_idle_huge_buffers();
  ::malloc_trim(0);
}

std::uint64_t tcp_mss(int socket) noexcept {
  tcp_info info{};
  socklen_t size = sizeof info;
  return ::getsockopt(socket, IPPROTO_TCP, TCP_INFO, &info, &size) == 0 ? info.tcpi_advmss : 0;
}

}  // namespace

void set_process_memory_limits(const ProcessMemoryLimits& limits) noexcept {
  heap_limit = limits.heap_bytes;
  socket_limit = limits.socket_bytes;
}

void trim_heap_before(std::uint64_t bytes) noexcept {
  if (heap_limit == 0 || (unchecked_bytes += bytes) < kBytesPerHeapCheck) return;
  unchecked_bytes = 0;
  try {
    if (anonymous_bytes() + bytes > heap_limit + excluded_bytes) trim_heap();
  } catch (const std::bad_alloc&) {
    trim_heap();
  }
}

void exclude_from_heap(std::int64_t change) noexcept {
  excluded_bytes += static_cast<std::uint64_t>(change);
}

SocketShare::SocketShare() noexcept : buffer_bytes_(kAmpleBufferBytes) {
  ++socket_count;
}

SocketShare::~SocketShare() {
  --socket_count;
}

void SocketShare::apply(int socket) noexcept {
  if (socket_limit == 0) return;
  // Round the share down to a power of two, so that opening or closing a socket rarely resizes the buffers of
  // all other sockets.
  const auto part = std::bit_floor(socket_limit / socket_count / 2);
  const auto bytes = std::clamp(part, kMinBufferBytes, kAmpleBufferBytes);
  if (bytes == buffer_bytes_) return;
  buffer_bytes_ = bytes;
  const auto for_kernel = has_staging_ ? std::max(bytes - staging_bytes(), kMinBufferBytes) : bytes;
  // The kernel doubles the requested size.
  const auto requested = static_cast<int>(std::max(for_kernel, kMinPacketsPerBuffer * tcp_mss(socket)) / 2);
  ::setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &requested, sizeof requested);
  ::setsockopt(socket, SOL_SOCKET, SO_RCVBUF, &requested, sizeof requested);
}

void SocketShare::reserve_staging(int socket) noexcept {
  has_staging_ = true;
  buffer_bytes_ = kAmpleBufferBytes;  // makes apply() divide a smaller share again
  apply(socket);
}

std::size_t SocketShare::staging_bytes() const noexcept {
  return std::min(buffer_bytes_ / 4, kMaxStagingBytes);
}

}  // namespace akv
