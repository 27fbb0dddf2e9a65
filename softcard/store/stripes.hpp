// Maps a card's log to its drives. Free of I/O.
#pragma once

#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "softcard/store/file_format.hpp"

namespace akv::softcard {

// One drive's part of a read or write. It is contiguous on that drive.
struct DriveIo {
  std::size_t drive{0};  // position in the card
  std::uint64_t offset{0};
  std::size_t bytes{0};
  std::vector<iovec> vectors{};
};

// Splits the I/O of `vectors` at a Superblock::file_offset() into at most one part for each drive.
[[nodiscard]] std::vector<DriveIo> split_over_drives(const Superblock& layout, std::uint64_t offset,
                                                     std::span<const iovec> vectors);

}  // namespace akv::softcard
