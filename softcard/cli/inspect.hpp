// The `inspect`, `count`, `label` and `mark` commands, which `akv serve` uses on drives outside of a running
// card.
#pragma once

#include <cstdint>
#include <filesystem>
#include <vector>

namespace akv::softcard {

// Prints one line of JSON that describes the drive, and writes nothing to the drive. The fields `size` (in
// bytes) and `direct` (direct I/O is usable) are always present. A labelled drive also has `id`, a labelled
// or scanned drive has `in_use`, and a card's drive has `serial`, `format_number`, `width` (the card's number
// of drives) and `capacity`. `data_at` is the offset of foreign data, if any was found. `disk` is the
// name of the drive's Disk, if that is known.
//
// These fields tell whether a card keeps its values: `epoch`, `watermark`, `aligned` (for direct I/O),
// `fits_rdma`, and `growth_limit` and `max_age` (in seconds) if the card has them. `other_format` is the
// result of describe_other_version().
//
// Without `scan`, only the first block is read. With `scan`, the space that no card owns is also searched for
// data. During the search, the current offset is printed on its own line every second.
//
// Throws std::runtime_error if the drive cannot be read.
void inspect_drive(const std::filesystem::path& path, bool scan);

// Prints one line of JSON with the number of `values` on all drives of one card, and their `bytes`. Until
// then, a dot is printed on its own line every second in which the drives have delivered data. The card may
// be running. Throws std::runtime_error if the drives cannot be read.
void count_card(const std::vector<std::filesystem::path>& paths);

// Writes a label that gives the drive `id` but assigns it to no card. Throws std::runtime_error if the drive
// is in use, or is not blank and `force` is false. See Drive::OpenOptions for `descriptor`.
void label_drive(const std::filesystem::path& path, std::uint64_t id, int descriptor, bool force);

// Raises the watermark (see CardFileSpec) in the label of a stopped card's drive. Throws std::runtime_error
// if the drive is in use, cannot be written, or has no intact label of this release's format.
void mark_drive(const std::filesystem::path& path, std::uint64_t watermark, int descriptor);

}  // namespace akv::softcard
