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
LogWriter::LogWriter(CardFile& file, SegmentManager& segments, std::uint32_t max_unsynced_segments,
                     EraseSchedule* erasures)
    : file_(file),
      segments_(segments),
      erasures_(erasures),
      layout_(file.superblock()),
      sequence_step_(std::uint64_t{layout_.segments} + std::random_device{}()),
      schedule_(max_unsynced_segments),
      marker_(file, segments) {}

void LogWriter::resume(SegmentInfo segment, SegmentScan scan) noexcept {
  segment.record_bytes = scan.record_bytes;
  segment.table_entries.reset();
  segments_.activate(segment);
  table_ = std::move(scan.table);
  last_crc_ = scan.last_crc.value_or(0);
  appendable_ = true;
}

bool LogWriter::fits(std::uint64_t bytes, std::size_t records) const noexcept {
  const SegmentInfo active = segments_.active();
  if (erasures_ != nullptr && !active.scale.suits(erasures_->max_age().now(), erasures_->max_age().limit()))
    return false;
  const auto total = active.record_bytes + bytes;
  return appendable_ &&
         segment_bytes_for(total, table_.size() + records, layout_.align) <= layout_.segment_bytes;
}

LogWriter::NewRecord LogWriter::reserve(RecordKind kind, const nvme::KvKey& key,
                                        const Value& value) noexcept {
  const SegmentInfo active = segments_.active();
  RecordHeader header{.kind = kind,
                      .key_length = key.length,
                      .stamp = active.scale.stamp_of(value.accepted),
                      .sequence = active.sequence,
                      .value_bytes = value.size,
                      .value_crc = value.crc ? *value.crc : crc32c(value.view()),
                      .key = key.bytes,
                      .previous = last_crc_,
                      .lineage = read_lineage(value.view())};
  seal(header, layout_.salt);
  table_.push_back(table_entry(header, layout_.align + active.record_bytes, layout_.salt));
  last_crc_ = header.crc;
  segments_.resize_active(active.record_bytes + record_bytes(value.size, layout_.align));
  if (erasures_ != nullptr) erasures_->on_written(active.index, active.scale.time_of(header.stamp));
  return {header, table_.back()};
}

// The record's space may still hold an older value, so the table gives the record an unknown age.
void LogWriter::abandon(const TableEntry& record) noexcept {
  const SegmentInfo active = segments_.active();
  if (erasures_ != nullptr) {
    std::ranges::lower_bound(table_, record.unit, {}, &TableEntry::unit)->stamp = 0;
    erasures_->on_written(active.index, kUnknownTime);
  }
  mark_stale({IndexEntry::of(record, active.index), active.sequence});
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
  const auto offset = table_offset(layout_, trailer.records);
  if (zero_residue(offset) && write_footer(layout_.file_offset(active.index, offset), footer)) {
    segments_.seal_active(trailer.records);
    appendable_ = false;
  } else if (const auto occurrences = seal_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "segment_not_sealed", {{"segment", active.index}, {"times", occurrences}});
  }
}

// The new records have overwritten most of what a reused segment held, so only the rest needs zeroing.
bool LogWriter::zero_residue(std::uint64_t footer_offset) {
  const SegmentInfo active = segments_.active();
  if (erasures_ == nullptr || !erasures_->contents(active.index).has_residue) return true;
  file_.await_queue();
  if (!file_.zero(active.index, extents_to_erase(layout_, table_, footer_offset))) return false;
  erasures_->on_erased(active, table_, erasures_->contents(active.index).erased_through);
  return true;
}

// A recovered segment may contain an old table whose trailer a power cut has lost. If a second power cut
// kept only the new trailer, recovery would apply the old table's stale marks to live records. The new table
// of such a segment is therefore synced before the trailer is written.
bool LogWriter::write_footer(std::uint64_t offset, std::span<const std::byte> footer) {
  if (!active_is_recovered_ || table_.empty()) return file_.write(offset, {footer});
  const auto table = footer.first(footer.size() - layout_.align);
  if (!file_.write(offset, {table}) || !sync()) return false;
  return file_.write(offset + table.size(), {footer.last(layout_.align)});
}

bool LogWriter::rotate() {
  const auto next = segments_.next_free();
  if (!next) return false;
  const SegmentInfo previous = segments_.active();
  const std::uint64_t sequence = previous.sequence + sequence_step_;
  const std::uint64_t erasure = segments_.erasure_of(*next);
  if (!is_syncing() || !schedule_.may_open(sequence, erasure)) finish_sync();
  if (!schedule_.may_open(sequence, erasure) && !sync()) return false;
  seal_active();
  SegmentHeader header{.sequence = sequence,
                       .previous_sequence = previous.sequence,
                       .previous_used = layout_.align + previous.record_bytes,
                       .first_unsynced = schedule_.first_unsynced()};
  if (erasures_ != nullptr)
    header.scale = StampScale::around(erasures_->max_age().now(), erasures_->max_age().limit());
  seal(header, layout_.salt);
  if (!file_.write(layout_.file_offset(*next, 0), {nvme::wire_bytes(header)})) return false;
  if (erasures_ != nullptr) {
    // A power cut must not keep the header that declares the segment zeroed together with new records.
    if (!erasures_->contents(*next).oldest && !file_.sync()) return false;
    erasures_->on_opened(*next);
  }
  resume({.index = *next, .sequence = header.sequence, .scale = header.scale}, {});
  active_is_recovered_ = false;
  sequence_step_ = 1;
  return true;
}

void LogWriter::start_erase(std::uint32_t segment) noexcept {
  static constexpr std::array<std::byte, sizeof(SegmentHeader)> blank{};
  const CardFile::RecordBuffers header{blank};
  file_.start_write(layout_.file_offset(segment, 0), {&header, 1});
}

// A queued mark cannot hit a reused segment. Reuse needs a sync after the erasure, and each sync first waits
// for the marks.
void LogWriter::mark_stale(const Location& location) noexcept {
  const SegmentInfo segment = segments_.info(location.entry.segment);
  if (segment.sequence != location.sequence) return;  // the segment was reclaimed
  if (segment.index == segments_.active().index) {
    const auto entry = std::ranges::lower_bound(table_, location.entry.unit, {}, &TableEntry::unit);
    if (entry != table_.end() && entry->unit == location.entry.unit)
      entry->crc = header_crc(*entry, layout_.salt + segment.sequence) ^ kStaleMask;
  }
  if (marker_.is_full()) await_marks();
  marker_.add(segment, location.entry.unit);
}

void LogWriter::await_marks() noexcept {
  file_.await_queue();
  marker_.flush();
}

bool LogWriter::is_synced(std::uint32_t segment) const noexcept {
  return segments_.info(segment).sequence < schedule_.first_unsynced();
}

void LogWriter::sync_if_due() {
  if (!is_syncing() && schedule_.is_due(position(), segments_.free_segments(), Clock::now())) start_sync();
}

bool LogWriter::sync() {
  start_sync();
  return finish_sync();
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
    marker_.flush();
    if (file_.sync()) return true;
    const int error = errno;
    if (const auto occurrences = sync_error_log_.count(); occurrences != 0)
      log_event(Level::error, "file_sync_failed", {{"errno", error}, {"times", occurrences}});
    return false;
  });
  schedule_.on_started(position(), Clock::now());
}

// Waits for the sync that start_sync() started. Returns false if there is none, or if it fails.
bool LogWriter::finish_sync() {
  if (!sync_.valid() || !sync_.get()) return false;
  schedule_.on_finished();
  return true;
}

}  // namespace akv::softcard
