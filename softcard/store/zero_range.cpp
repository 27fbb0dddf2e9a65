#include "softcard/store/zero_range.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>

#include "softcard/store/file_format.hpp"

namespace akv::softcard {
namespace {

// Skips holes, which writing would fill.
int write_zeros(int fd, std::uint64_t begin, std::uint64_t end,
                std::atomic<std::uint64_t>& written) noexcept {
  alignas(kDirectAlign) static std::array<std::byte, 256 * kDirectAlign> zeros{};
  while (begin < end) {
    const auto data = ::lseek(fd, static_cast<off_t>(begin), SEEK_DATA);
    if (data < 0 && errno == ENXIO) break;
    if (data > 0) begin = std::max(begin, static_cast<std::uint64_t>(data) / kDirectAlign * kDirectAlign);
    if (begin >= end) break;
    const auto bytes = ::pwrite(fd, zeros.data(), std::min<std::uint64_t>(zeros.size(), end - begin),
                                static_cast<off_t>(begin));
    if (bytes < 0 && errno == EINTR) continue;
    if (bytes <= 0) return bytes == 0 ? EIO : errno;
    begin += static_cast<std::uint64_t>(bytes);
    written += static_cast<std::uint64_t>(bytes);
  }
  return 0;
}

// Unlike a discard, both modes of fallocate() guarantee zeros on a device. Punching lets the drive unmap the
// blocks, and fails if it cannot. FALLOC_FL_ZERO_RANGE then writes the zeros.
//
// A file keeps its blocks with FALLOC_FL_ZERO_RANGE. Where that is missing, as on tmpfs, the hole is reserved
// again if the volume allows it.
bool zero_blocks(int fd, bool is_device, std::uint64_t begin, std::uint64_t end) noexcept {
  const auto apply = [&](int mode) {
    return ::fallocate(fd, mode | FALLOC_FL_KEEP_SIZE, static_cast<off_t>(begin),
                       static_cast<off_t>(end - begin)) == 0;
  };
  if (is_device) return apply(FALLOC_FL_PUNCH_HOLE) || apply(FALLOC_FL_ZERO_RANGE);
  if (apply(FALLOC_FL_ZERO_RANGE)) return true;
  if (!apply(FALLOC_FL_PUNCH_HOLE)) return false;
  static_cast<void>(apply(0));
  return true;
}

}  // namespace

int zero_range(int fd, bool is_device, std::uint64_t begin, std::uint64_t end,
               std::atomic<std::uint64_t>& written) noexcept {
  const std::uint64_t first = round_up(begin, kDirectAlign);
  const std::uint64_t last = end / kDirectAlign * kDirectAlign;
  if (first >= last || !zero_blocks(fd, is_device, first, last)) return write_zeros(fd, begin, end, written);
  if (const int error = write_zeros(fd, begin, first, written)) return error;
  return write_zeros(fd, last, end, written);
}

}  // namespace akv::softcard
