// Reads and verifies the records and tables of a card file.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "softcard/store/card_file.hpp"
#include "softcard/store/key_index.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

enum class RecordState : std::uint8_t { valid, stale, damaged };

// The intact records of a segment, including stale ones.
struct SegmentScan {
  std::vector<TableEntry> table;
  std::uint64_t record_bytes{0};            // bytes up to the end of the last intact record
  std::optional<std::uint32_t> last_crc{};  // header CRC of the last intact record
  std::uint64_t gaps{0};                    // number of damaged ranges before the last intact record
};

// An I/O error counts as damage. Every read may throw std::bad_alloc. Thread-safe.
class LogReader {
 public:
  struct DecodedRecord {
    RecordHeader header;  // kStaleMask is removed from its CRC
    bool stale{false};
  };

  explicit LogReader(const CardFile& file) noexcept : file_(file), layout_(file.superblock()) {}

  // Reads and verifies the record at `location`. Sets `value` if the record is valid.
  [[nodiscard]] RecordState read_value(const Location& location, Value& value) const;
  // Like read_value(), but for a record that has already been read into `blocks`. `value` then points into
  // `blocks`.
  [[nodiscard]] RecordState verify(const Location& location, const SharedBytes& blocks, ValueCheck check,
                                   Value& value) const noexcept;
  // Reads the record header at `offset` within the segment. Returns nullopt if there is no valid header.
  [[nodiscard]] std::optional<DecodedRecord> read_header(const SegmentInfo& segment,
                                                         std::uint64_t offset) const noexcept;

  // Reads the table of records in the segment's footer. Returns nullopt if the segment has no footer, or if
  // any entry is damaged.
  [[nodiscard]] std::optional<std::vector<TableEntry>> read_table(const SegmentInfo& segment) const;
  // Reads and verifies everything within `segment.record_bytes`, without using the table.
  [[nodiscard]] SegmentScan scan(const SegmentInfo& segment) const;
  // Returns the segment's table. If the table is missing or damaged, scans the segment instead.
  [[nodiscard]] std::vector<TableEntry> list_records(const SegmentInfo& segment) const;

 private:
  [[nodiscard]] std::optional<DecodedRecord> decode(const std::byte* raw, std::uint64_t sequence,
                                                    std::uint64_t offset) const noexcept;
  [[nodiscard]] std::uint64_t find_header(const SegmentInfo& segment, std::uint64_t from,
                                          std::uint64_t end) const;

  const CardFile& file_;
  const Superblock layout_;
};

}  // namespace akv::softcard
