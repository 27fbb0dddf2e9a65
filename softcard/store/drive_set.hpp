// Finds a card's drives by their labels, waits for unavailable drives, and formats or resizes the drives.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "softcard/store/card_layout.hpp"
#include "softcard/store/drive.hpp"

namespace akv::softcard {

struct DriveSet {
  Superblock layout;
  std::vector<std::unique_ptr<Drive>> drives;  // by position
  std::vector<DriveProblem> unused;            // configured drives that the card does not use
  std::optional<std::string> started_empty{};  // the reason for formatting; nullopt if the values were kept
};

// Forms a card from the working drives of `spec`. If the card used exactly these drives in its last run, it
// keeps its values and grows as needed. Otherwise the card waits up to `spec.drive_wait` for the unavailable
// drives, and starts empty if the drives still differ.
//
// Throws std::runtime_error if no drive is usable, or if a drive of a new card is in use or holds other data,
// and std::system_error on I/O errors. `spec.before_discard` may throw too.
[[nodiscard]] DriveSet open_drive_set(const CardFileSpec& spec);

// Forms a card from drives that were opened with `read_only`, in any order. Throws std::runtime_error unless
// they are all drives of one card.
[[nodiscard]] DriveSet read_only_set(std::vector<std::unique_ptr<Drive>> drives);

// Formats the drives whose positions are not in `dropped` as an empty card. The new labels exclude the
// dropped drives from the card's next start. The card that is running on `set` must not serve afterwards.
// Throws like open_drive_set().
void drop_drives(const DriveSet& set, CardFileSpec spec, const std::vector<std::size_t>& dropped);

}  // namespace akv::softcard
