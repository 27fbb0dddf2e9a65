// Rebuilds a file card's index at startup. Reads the tables of synced segments, and scans all other segments.
#pragma once

#include "softcard/store/card_file.hpp"
#include "softcard/store/log_writer.hpp"
#include "softcard/store/record_index.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

inline constexpr const char* kDriveRemedy =
    "replace the drive, or remove the file to start with an empty card";

// Fills the empty `segments` and `index`, repairs damaged tables, and leaves `writer` at the end of the log.
// Logs its progress. Throws std::system_error if a segment's header cannot be read.
void recover(CardFile& file, SegmentManager& segments, RecordIndex& index, LogWriter& writer);

struct ValueCount {
  std::uint64_t values{0};
  std::uint64_t bytes{0};
};

// Counts the values that recover() would find, without an index and without writing. The count is too high if
// a crash has lost stale marks. Throws like recover().
[[nodiscard]] ValueCount count_values(const CardFile& file);

}  // namespace akv::softcard
