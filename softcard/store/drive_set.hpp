// Finds a card's drives by their labels, waits for late ones, and formats or resizes them.
#pragma once

#include <memory>
#include <string>
#include <vector>

#include "softcard/store/card_layout.hpp"
#include "softcard/store/drive.hpp"

namespace akv::softcard {

struct DriveSet {
  Superblock layout;
  std::vector<std::unique_ptr<Drive>> drives;  // by position
  std::vector<DriveProblem> unused;            // named drives that the card runs without
};

// Opens the card that the drives of `spec` hold, and resizes it or formats it again as needed. A whole card
// takes no further drives. One that still lacks a drive after `spec.drive_wait` starts empty, on all drives
// that are blank or its own.
//
// Throws std::runtime_error if no drive is usable, or if a drive of a new card is in use or holds other data,
// and std::system_error on I/O errors.
[[nodiscard]] DriveSet open_drive_set(const CardFileSpec& spec);

// Labels the drives that are not in `dropped` as an empty card. The card that is running on `set` must not
// serve afterwards. Throws like open_drive_set().
void drop_drives(const DriveSet& set, CardFileSpec spec, const std::vector<std::size_t>& dropped);

}  // namespace akv::softcard
