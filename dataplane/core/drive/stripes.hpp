// Maps positions in a software card's log to positions on its drives. Performs no I/O.
#pragma once

#include <sys/uio.h>

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace akv {

inline constexpr std::size_t kMaxDrives = 32;
// Size of the superblock at the start of each drive. Offsets within a card include one superblock, whatever
// the number of drives, so the log starts at card offset kSuperblockBytes.
inline constexpr std::uint64_t kSuperblockBytes = 4096;

struct Striping {
  std::uint64_t stripe_bytes{0};  // size of a stripe: consecutive bytes of the log on one drive
  std::size_t drives{0};
};

// One drive's part of a read or write. It is contiguous on that drive.
struct DriveIo {
  std::size_t drive{0};  // index among the card's drives
  std::uint64_t offset{0};
  std::size_t bytes{0};
  std::vector<iovec> vectors{};
};

// Splits a read or write of `vectors`, which starts at byte `offset` of the card, into at most one part for
// each drive.
[[nodiscard]] std::vector<DriveIo> split_over_drives(Striping layout, std::uint64_t offset,
                                                     std::span<const iovec> vectors);

// Like split_over_drives(), but for a byte range of any size. The returned parts have no vectors.
[[nodiscard]] std::vector<DriveIo> extents_on_drives(Striping layout, std::uint64_t offset,
                                                     std::uint64_t bytes);

}  // namespace akv
