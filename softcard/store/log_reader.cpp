#include "softcard/store/log_reader.hpp"

#include <algorithm>
#include <array>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {
namespace {

constexpr std::size_t kScanBytes = std::size_t{64} << 10U;

// Takes a RecordHeader or a TableEntry.
template <typename Record>
bool is_well_formed(const Record& record, std::uint64_t offset, const Superblock& layout) noexcept {
  return record.key_length >= 1 && record.key_length <= nvme::kKvKeyMaxBytes &&
         record.value_bytes <= layout.max_value_bytes &&
         offset + record_bytes(record.value_bytes, layout.align) <= layout.segment_bytes &&
         (record.kind == RecordKind::value || record.kind == RecordKind::removed);
}

}  // namespace

std::optional<LogReader::DecodedRecord> LogReader::decode(const std::byte* raw, std::uint64_t sequence,
                                                          std::uint64_t offset) const noexcept {
  auto header = nvme::read_wire<RecordHeader>(std::span(raw, sizeof(RecordHeader)));
  if (header.magic != kRecordMagic || header.sequence != sequence || !is_well_formed(header, offset, layout_))
    return std::nullopt;
  const std::uint32_t crc = header_crc(header, layout_.salt);
  const bool stale = header.crc == (crc ^ kStaleMask);
  if (header.crc != crc && !stale) return std::nullopt;
  header.crc = crc;
  return DecodedRecord{header, stale};
}

std::optional<LogReader::DecodedRecord> LogReader::read_header(const SegmentInfo& segment,
                                                               std::uint64_t offset) const noexcept {
  std::array<std::byte, sizeof(RecordHeader)> raw{};
  if (!file_.read(layout_.file_offset(segment.index, offset), raw)) return std::nullopt;
  return decode(raw.data(), segment.sequence, offset);
}

RecordState LogReader::read_value(const Location& location, Value& value) const {
  const auto& entry = location.entry;
  const auto blocks = file_.read_shared(layout_.file_offset(entry.segment, entry.offset()),
                                        value_offset(entry.value_bytes, layout_.align) + entry.value_bytes);
  return blocks ? verify(location, blocks, ValueCheck::full, value) : RecordState::damaged;
}

RecordState LogReader::verify(const Location& location, const SharedBytes& blocks, ValueCheck check,
                              Value& value) const noexcept {
  const auto& entry = location.entry;
  const auto found = decode(blocks.get(), location.sequence, entry.offset());
  if (!found || found->header.key != entry.key.bytes || found->header.key_length != entry.key.length ||
      found->header.value_bytes != entry.value_bytes) {
    return RecordState::damaged;
  }
  const auto offset = value_offset(entry.value_bytes, layout_.align);
  const std::span<const std::byte> body(blocks.get() + offset, entry.value_bytes);
  if (check == ValueCheck::full && crc32c(body) != found->header.value_crc) return RecordState::damaged;
  if (found->stale) return RecordState::stale;
  value = {.bytes = std::shared_ptr<const std::byte[]>(blocks, body.data()),
           .size = entry.value_bytes,
           .memory = aligned_allocation_bytes(offset + entry.value_bytes),
           .crc = found->header.value_crc,
           .accepted = location.accepted};
  return RecordState::valid;
}

std::optional<std::vector<TableEntry>> LogReader::read_table(const SegmentInfo& segment) const {
  if (!segment.table_entries) return std::nullopt;
  const std::uint32_t entries = *segment.table_entries;
  const auto raw = file_.read_shared(layout_.file_offset(segment.index, table_offset(layout_, entries)),
                                     entries * sizeof(TableEntry));
  std::vector<TableEntry> table;
  table.reserve(entries);
  for (std::size_t i = 0; raw && i < entries; ++i) {
    const auto entry =
        nvme::read_wire<TableEntry>(std::span(raw.get() + i * sizeof(TableEntry), sizeof(TableEntry)));
    const auto crc = header_crc(entry, layout_.salt + segment.sequence);
    const bool crc_ok = entry.crc == crc || entry.crc == (crc ^ kStaleMask);
    const bool sorted = table.empty() || table.back().unit < entry.unit;
    if (!crc_ok || !sorted || !is_well_formed(entry, entry.offset(), layout_)) break;
    table.push_back(entry);
  }
  if (table.size() == entries) return table;
  log_event(Level::error, "table_unreadable", {{"segment", segment.index}});
  return std::nullopt;
}

SegmentScan LogReader::scan(const SegmentInfo& segment) const {
  SegmentScan result;
  const std::uint64_t end = layout_.align + segment.record_bytes;
  for (std::uint64_t offset = layout_.align; offset < end;) {
    const auto found = read_header(segment, offset);
    const bool after_gap = offset != layout_.align + result.record_bytes;
    const bool chained =
        found && (after_gap || !result.last_crc || found->header.previous == result.last_crc);
    auto entry = chained ? table_entry(found->header, offset, layout_.salt) : TableEntry{};
    const Location location{IndexEntry::of(entry, segment.index), segment.sequence};
    if (Value value; !chained || read_value(location, value) == RecordState::damaged) {
      // Search for the next header instead of skipping the torn record's length, because newer records may
      // have been written within that range.
      offset = find_header(segment, offset + layout_.align, end);
      continue;
    }
    if (found->stale) entry.crc ^= kStaleMask;
    if (after_gap) ++result.gaps;
    offset += record_bytes(entry.value_bytes, layout_.align);
    result.table.push_back(entry);
    result.record_bytes = offset - layout_.align;
    result.last_crc = found->header.crc;
  }
  return result;
}

// Returns the offset of the first valid record header in [from, end), or else `end`.
std::uint64_t LogReader::find_header(const SegmentInfo& segment, std::uint64_t from,
                                     std::uint64_t end) const {
  for (; from < end; from += kScanBytes) {
    const std::size_t size = std::min<std::uint64_t>(kScanBytes, end - from);
    const auto part = file_.read_shared(layout_.file_offset(segment.index, from), size);
    for (std::size_t step = 0; part && step + sizeof(RecordHeader) <= size; step += layout_.align) {
      if (decode(part.get() + step, segment.sequence, from + step)) return from + step;
    }
  }
  return end;
}

std::vector<TableEntry> LogReader::list_records(const SegmentInfo& segment) const {
  auto table = read_table(segment);
  return table ? std::move(*table) : scan(segment).table;
}

}  // namespace akv::softcard
