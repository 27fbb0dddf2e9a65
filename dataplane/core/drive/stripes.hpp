// Maps a card's log to its drives. Free of I/O.
#pragma once

#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace akv {

inline constexpr std::size_t kMaxDrives = 32;
// The first block of each drive holds its label. Positions in a card also start after such a block.
inline constexpr std::uint64_t kSuperblockBytes = 4096;

struct Striping {
  std::uint64_t stripe_bytes{0};  // of the log that are consecutive on one drive
  std::size_t drives{0};
};

// One drive's part of a read or write. It is contiguous on that drive.
struct DriveIo {
  std::size_t drive{0};  // position in the card
  std::uint64_t offset{0};
  std::size_t bytes{0};
  std::vector<iovec> vectors{};
};

// Splits the I/O of `vectors` at a position in the card into at most one part for each drive.
[[nodiscard]] std::vector<DriveIo> split_over_drives(Striping layout, std::uint64_t offset,
                                                     std::span<const iovec> vectors);

// The same for a range of any size, without vectors.
[[nodiscard]] std::vector<DriveIo> extents_on_drives(Striping layout, std::uint64_t offset,
                                                     std::uint64_t bytes);

}  // namespace akv
