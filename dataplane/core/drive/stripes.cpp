#include "drive/stripes.hpp"

#include <algorithm>

namespace akv {
namespace {

// Returns the drive that stores stripe number `unit`.
//
// A row consists of one stripe on each drive, and starts on a pseudorandom drive (Fibonacci hashing). A
// segment is usually a whole number of rows, so with a fixed drive order all segment headers would land on
// one drive, and all segment tables on one other drive.
std::size_t drive_of(std::uint64_t unit, std::size_t drives) noexcept {
  const std::uint64_t row = unit / drives;
  const std::uint64_t first = ((row * 0x9E3779B97F4A7C15U) >> 32U) * drives >> 32U;
  return (first + unit) % drives;
}

}  // namespace

std::vector<DriveIo> split_over_drives(Striping layout, std::uint64_t offset,
                                       std::span<const iovec> vectors) {
  std::vector<DriveIo> parts;
  std::uint64_t position = offset - kSuperblockBytes;
  for (iovec rest : vectors) {
    while (rest.iov_len > 0) {
      const std::uint64_t unit = position / layout.stripe_bytes;
      const std::uint64_t within = position % layout.stripe_bytes;
      const std::size_t drive = drive_of(unit, layout.drives);
      auto part = std::ranges::find(parts, drive, &DriveIo::drive);
      if (part == parts.end()) {
        const std::uint64_t row_start = kSuperblockBytes + unit / layout.drives * layout.stripe_bytes;
        part = parts.insert(part, {.drive = drive, .offset = row_start + within});
      }
      const std::size_t bytes =
          layout.drives == 1 ? rest.iov_len : std::min(rest.iov_len, layout.stripe_bytes - within);
      part->vectors.push_back({rest.iov_base, bytes});
      part->bytes += bytes;
      position += bytes;
      rest = {static_cast<std::byte*>(rest.iov_base) + bytes, rest.iov_len - bytes};
    }
  }
  return parts;
}

// Each drive has one stripe in each row. Only the range's first and last rows can be partly covered, so the
// range is contiguous on every drive.
std::vector<DriveIo> extents_on_drives(Striping layout, std::uint64_t offset, std::uint64_t bytes) {
  const std::uint64_t row_bytes = layout.stripe_bytes * layout.drives;
  // Returns the number of log bytes before `position` that are stored on `drive`.
  const auto bytes_before = [&](std::uint64_t position, std::size_t drive) {
    const std::uint64_t row = position / row_bytes;
    const std::size_t column =
        (drive + layout.drives - drive_of(row * layout.drives, layout.drives)) % layout.drives;
    const std::uint64_t unit_start = row * row_bytes + column * layout.stripe_bytes;
    return row * layout.stripe_bytes + std::clamp(position, unit_start, unit_start + layout.stripe_bytes) -
           unit_start;
  };
  std::vector<DriveIo> parts;
  for (std::size_t drive = 0; drive < layout.drives; ++drive) {
    const std::uint64_t begin = bytes_before(offset - kSuperblockBytes, drive);
    const std::uint64_t end = bytes_before(offset - kSuperblockBytes + bytes, drive);
    if (begin < end)
      parts.push_back({.drive = drive, .offset = kSuperblockBytes + begin, .bytes = end - begin});
  }
  return parts;
}

}  // namespace akv
