// The `inspect` and `label` commands, through which `akv serve` learns what a drive holds and claims a blank
// drive.
#pragma once

#include <cstdint>
#include <filesystem>

namespace akv::softcard {

// Prints a line of JSON with the drive's `size` in bytes and `direct`. A labelled drive also has an `id`, a
// labelled or scanned drive has `in_use`, and a card's drive has `serial`, `format_number`, `width` and
// `capacity`. `data_at` is the offset of foreign data. The command writes nothing to the drive.
//
// Without `scan`, only the first block is read. With `scan`, the space that no card owns is searched for data
// too, and a line with the current offset precedes the JSON every second.
//
// Throws std::runtime_error if the drive cannot be read.
void inspect_drive(const std::filesystem::path& path, bool scan);

// Writes a label with `id` and without a card. Throws std::runtime_error unless the drive is blank and idle.
void label_drive(const std::filesystem::path& path, std::uint64_t id);

}  // namespace akv::softcard
