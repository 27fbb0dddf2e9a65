#include "softcard/store/log_writer.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <random>
#include <utility>

#include "base/events.hpp"
#include "softcard/common/parallel_for.hpp"

namespace akv::softcard {

// The first increment of the sequence number is large and random, to skip the unknown numbers of segments
// whose headers were lost. If such a number were reused, the old records of that segment could pass as valid.
// The large step also makes the first rotate() sync, which covers the unsynced writes of a killed card.
LogWriter::LogWriter(CardFile& file, SegmentManager& segments, std::uint32_t max_unsynced_segments) noexcept
    : file_(file),
      segments_(segments),
      layout_(file.superblock()),
      sequence_step_(std::uint64_t{layout_.segments} + std::random_device{}()),
      schedule_(max_unsynced_segments) {}

void LogWriter::resume(SegmentInfo segment, SegmentScan scan) noexcept {
  segment.record_bytes = scan.record_bytes;
  segment.table_entries.reset();
  segments_.activate(segment);
  table_ = std::move(scan.table);
  last_crc_ = scan.last_crc.value_or(0);
  appendable_ = true;
}

bool LogWriter::fits(std::uint32_t value_bytes) const noexcept {
  const auto records = segments_.active().record_bytes + record_bytes(value_bytes, layout_.align);
  return appendable_ && segment_bytes_for(records, table_.size() + 1, layout_.align) <= layout_.segment_bytes;
}

std::optional<TableEntry> LogWriter::append(RecordKind kind, const nvme::KvKey& key, const Value& value) {
  const auto record = make_record(kind, key, value);
  if (!file_.write(layout_.file_offset(segments_.active().index, record.entry.offset()),
                   {nvme::wire_bytes(record.header), value.view(), has_record_layout(value)}))
    return std::nullopt;
  advance(record);
  return record.entry;
}

LogWriter::NewRecord LogWriter::reserve(const nvme::KvKey& key, const Value& value) noexcept {
  const auto record = make_record(RecordKind::value, key, value);
  advance(record);
  return record;
}

void LogWriter::abandon_from(const TableEntry& failed) noexcept {
  std::erase_if(table_, [&](const TableEntry& entry) { return entry.unit >= failed.unit; });
  segments_.resize_active(failed.offset() - layout_.align);
  appendable_ = false;
}

LogWriter::NewRecord LogWriter::make_record(RecordKind kind, const nvme::KvKey& key,
                                            const Value& value) const noexcept {
  const SegmentInfo active = segments_.active();
  RecordHeader header{.kind = kind,
                      .key_length = key.length,
                      .sequence = active.sequence,
                      .value_bytes = value.size,
                      .value_crc = value.crc ? *value.crc : crc32c(value.view()),
                      .key = key.bytes,
                      .previous = last_crc_,
                      .lineage = read_lineage(value.view())};
  seal(header, layout_.salt);
  return {header, table_entry(header, layout_.align + active.record_bytes, layout_.salt)};
}

void LogWriter::advance(const NewRecord& record) noexcept {
  table_.push_back(record.entry);
  last_crc_ = record.header.crc;
  const auto end = record.entry.offset() + record_bytes(record.entry.value_bytes, layout_.align);
  segments_.resize_active(end - layout_.align);
}

void LogWriter::seal_active() {
  const SegmentInfo active = segments_.active();
  // Write no footer if it would overwrite records, which is possible only in a forged file.
  const bool has_space =
      segment_bytes_for(active.record_bytes, table_.size(), layout_.align) <= layout_.segment_bytes;
  if (active.sequence == 0 || active.table_entries || !has_space) return;
  SegmentTrailer trailer{.records = static_cast<std::uint32_t>(table_.size()),
                         .sequence = active.sequence,
                         .used = layout_.align + active.record_bytes};
  seal(trailer, layout_.salt);
  std::vector<std::byte> footer(footer_bytes(table_.size(), layout_.align));
  for (std::size_t i = 0; i < table_.size(); ++i)
    nvme::write_wire(std::span(footer).subspan(i * sizeof(TableEntry)), table_[i]);
  nvme::write_wire(std::span(footer).last(layout_.align), trailer);
  if (write_footer(layout_.file_offset(active.index, table_offset(layout_, trailer.records)), footer)) {
    segments_.seal_active(trailer.records);
    appendable_ = false;
  } else if (const auto occurrences = seal_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "segment_not_sealed", {{"segment", active.index}, {"times", occurrences}});
  }
}

// A recovered segment may contain an old table whose trailer a power cut has lost. If a second power cut
// kept only the new trailer, recovery would apply the old table's stale marks to live records. The new table
// of such a segment is therefore synced before the trailer is written.
bool LogWriter::write_footer(std::uint64_t offset, std::span<const std::byte> footer) {
  if (!active_is_recovered_ || table_.empty()) return file_.write(offset, {footer});
  const auto table = footer.first(footer.size() - layout_.align);
  if (!file_.write(offset, {table})) return false;
  sync();
  return file_.write(offset + table.size(), {footer.last(layout_.align)});
}

bool LogWriter::rotate() {
  const auto next = segments_.next_free();
  if (!next) return false;
  const SegmentInfo previous = segments_.active();
  const std::uint64_t sequence = previous.sequence + sequence_step_;
  const std::uint64_t erasure = segments_.erasure_of(*next);
  if (!is_syncing() || !schedule_.may_open(sequence, erasure)) finish_sync();
  if (!schedule_.may_open(sequence, erasure)) sync();
  seal_active();
  SegmentHeader header{.sequence = sequence,
                       .previous_sequence = previous.sequence,
                       .previous_used = layout_.align + previous.record_bytes,
                       .first_unsynced = schedule_.first_unsynced()};
  seal(header, layout_.salt);
  if (!file_.write(layout_.file_offset(*next, 0), {nvme::wire_bytes(header)})) return false;
  resume({.index = *next, .sequence = header.sequence}, {});
  active_is_recovered_ = false;
  sequence_step_ = 1;
  return true;
}

bool LogWriter::erase(std::uint32_t segment) {
  const std::array<std::byte, sizeof(SegmentHeader)> blank{};
  if (!file_.write(layout_.file_offset(segment, 0), {blank})) {
    segments_.expedite(segment);
    return false;
  }
  segments_.release(segment);
  return true;
}

void LogWriter::mark_stale(const Location& location) {
  const SegmentInfo segment = segments_.info(location.entry.segment);
  if (segment.sequence != location.sequence) return;  // the segment was reclaimed
  file_.await_writes();
  const auto offset = location.entry.offset();
  const auto found = LogReader(file_).read_header(segment, offset);
  const std::uint32_t marked = found ? found->header.crc ^ kStaleMask : 0;
  const bool header_marked = file_.patch(
      layout_.file_offset(segment.index, offset + offsetof(RecordHeader, crc)), nvme::wire_bytes(marked));
  const bool table_marked = mark_in_table(segment, location.entry.unit);
  if (header_marked && table_marked) return;
  // The stale mark could not be written. Reclaim the segment next, so that the old record leaves the log
  // before the newer record of the same key.
  segments_.expedite(segment.index);
  if (const auto occurrences = mark_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "record_not_marked",
              {{"segment", segment.index}, {"offset", offset}, {"times", occurrences}});
  }
}

// Marks the table entry of the record at `unit` as stale, in memory or on the drive. Returns false if the
// entry on the drive cannot be found or written.
bool LogWriter::mark_in_table(const SegmentInfo& segment, std::uint32_t unit) {
  const auto stale_crc = [&](const TableEntry& entry) {
    return header_crc(entry, layout_.salt + segment.sequence) ^ kStaleMask;
  };
  if (!segment.table_entries) {
    // A segment that was closed without being sealed has no table to mark.
    if (segment.index != segments_.active().index) return true;
    const auto entry = std::ranges::lower_bound(table_, unit, {}, &TableEntry::unit);
    if (entry != table_.end() && entry->unit == unit) entry->crc = stale_crc(*entry);
    return true;
  }
  const auto table = layout_.file_offset(segment.index, table_offset(layout_, *segment.table_entries));
  std::uint32_t low = 0;
  std::uint32_t high = *segment.table_entries;
  while (low < high) {
    const auto middle = low + (high - low) / 2;
    const auto offset = table + middle * sizeof(TableEntry);
    std::array<std::byte, sizeof(TableEntry)> raw{};
    if (!file_.read(offset, raw)) return false;
    const auto entry = nvme::read_wire<TableEntry>(raw);
    if (entry.unit == unit) {
      const std::uint32_t marked = stale_crc(entry);
      return file_.patch(offset + offsetof(TableEntry, crc), nvme::wire_bytes(marked));
    }
    if (entry.unit < unit) {
      low = middle + 1;
    } else {
      high = middle;
    }
  }
  return false;
}

void LogWriter::sync_if_due() {
  if (!is_syncing() && schedule_.is_due(position(), segments_.free_segments(), Clock::now())) start_sync();
}

void LogWriter::sync() {
  start_sync();
  finish_sync();
}

LogPosition LogWriter::position() const noexcept {
  return {.sequence = segments_.active().sequence, .erasures = segments_.erasures()};
}

bool LogWriter::is_syncing() const {
  return sync_.valid() && sync_.wait_for(std::chrono::seconds(0)) == std::future_status::timeout;
}

void LogWriter::start_sync() {
  finish_sync();
  // If no thread can be started, the sync is deferred to finish_sync().
  sync_ = std::async(kThreadIfPossible, [this] {
    if (file_.sync()) return;
    const int error = errno;
    if (const auto occurrences = sync_error_log_.count(); occurrences != 0)
      log_event(Level::error, "file_sync_failed", {{"errno", error}, {"times", occurrences}});
  });
  schedule_.on_started(position(), Clock::now());
}

// Waits for the sync that start_sync() started, if there is one.
void LogWriter::finish_sync() {
  if (!sync_.valid()) return;
  sync_.get();
  schedule_.on_finished();
}

}  // namespace akv::softcard
