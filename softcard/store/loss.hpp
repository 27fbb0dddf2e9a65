// Decides which stored values a card's options would discard, as opposed to those that a fault has destroyed.
// Performs no I/O.
#pragma once

#include <filesystem>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "softcard/store/card_layout.hpp"

namespace akv::softcard {

// A drive that a starting card is about to use.
struct FoundDrive {
  std::filesystem::path path;
  std::optional<Superblock> label;  // untrusted; nullopt for a blank drive
  std::uint64_t size{0};
};

// Drives that were formatted together, and that a starting card would format again.
struct Loss {
  std::string reason;
  Superblock label;
  std::vector<std::filesystem::path> drives;  // by position
  bool is_readable{false};                    // all drives are present, and this release knows their format
};

// Returns the losses that need a confirmation. Dropping a failed drive, taking back a repaired drive and
// formatting a damaged card need none.
[[nodiscard]] std::vector<Loss> find_losses(std::span<const FoundDrive> drives, const CardFileSpec& spec);

}  // namespace akv::softcard
