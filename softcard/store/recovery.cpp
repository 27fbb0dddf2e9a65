#include "softcard/store/recovery.hpp"

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <future>
#include <string>
#include <system_error>
#include <utility>

#include "base/events.hpp"
#include "softcard/common/parallel_for.hpp"

namespace akv::softcard {
namespace {

// Recovery replays the log in rounds of consecutive segments. These are the limits of a round, per drive.
// Larger rounds fill the index faster, but each record needs 88 bytes of memory until its round is complete.
constexpr std::size_t kRoundRecords = std::size_t{1} << 19U;
constexpr std::size_t kRoundSegments = 4096;
// Limits a round to a fraction of max_keys. Under a memory limit, the round then fits into the memory that is
// reserved for buffers and connections, which is unused during recovery.
constexpr std::size_t kMinRoundsPerIndex = 8;
constexpr std::chrono::seconds kProgressInterval{1};

// The number of threads does not depend on the CPU count, because the threads mostly wait for the drives.
std::size_t threads_for(std::size_t segments, const CardFile& file) noexcept {
  constexpr std::size_t max_threads_per_drive = 16;
  constexpr std::size_t min_segments_per_thread = 16;
  return std::min(max_threads_per_drive, segments / min_segments_per_thread) * file.superblock().drives;
}

struct FoundSegment {
  SegmentHeader header;
  SegmentInfo info;
  bool unsynced{false};  // if true, the table may list records that a power cut has lost
  std::optional<std::vector<TableEntry>> table{};  // the segment's table without the stale entries
  std::optional<CardTime> oldest{};  // the time of the table's oldest entry, even if that is stale

  [[nodiscard]] bool has_usable_table() const noexcept { return info.table_entries && !unsynced; }
};

// Consecutive segments that are replayed together.
struct Round {
  struct Record {
    IndexEntry entry;
    std::uint32_t position{0};  // index of the record within the round, in log order
    RecordKind kind{RecordKind::value};
  };
  std::span<FoundSegment> segments;
  // The records for each index shard, sorted by key; empty if a segment's table is missing.
  std::vector<std::vector<Record>> shards{};
  std::size_t values{0};
};

// Returns the size of a segment's records from their untrusted end offset.
std::uint64_t bytes_before(std::uint64_t end, const Superblock& layout) noexcept {
  return std::clamp<std::uint64_t>(end, layout.align, layout.segment_bytes) - layout.align;
}

// Reads the header and the trailer. Returns nullopt if the segment is free.
std::optional<FoundSegment> read_segment(const CardFile& file, std::uint32_t index) {
  const Superblock& layout = file.superblock();
  const auto start = layout.file_offset(index, 0);
  std::array<std::byte, kRecordAlign> raw{};
  // Skipping an unreadable segment is unsafe. Its records would never be marked stale, and would reappear
  // if the read later succeeded.
  if (!file.read(start, raw)) {
    throw std::system_error(
        errno, std::generic_category(),
        "cannot read the card file at byte " + std::to_string(start) + " (segment header); " + kDriveRemedy);
  }
  const auto header = nvme::read_wire<SegmentHeader>(raw);
  if (header.magic != kSegmentMagic || header.sequence == 0 || header.sequence > kMaxSequence ||
      header.crc != header_crc(header, layout.salt))
    return std::nullopt;
  FoundSegment found{header, {.index = index, .sequence = header.sequence, .scale = header.scale}};
  if (!file.read(start + layout.segment_bytes - layout.align, raw)) return found;
  const auto trailer = nvme::read_wire<SegmentTrailer>(raw);
  found.info.record_bytes = bytes_before(trailer.used, layout);
  const bool sealed =
      trailer.magic == kTrailerMagic && trailer.sequence == header.sequence &&
      trailer.crc == header_crc(trailer, layout.salt) &&
      segment_bytes_for(found.info.record_bytes, trailer.records, layout.align) <= layout.segment_bytes;
  if (sealed) found.info.table_entries = trailer.records;
  return found;
}

// Returns the used segments, oldest first.
std::vector<FoundSegment> find_segments(const CardFile& file) {
  std::vector<std::optional<FoundSegment>> all(file.superblock().segments);
  parallel_for(all.size(), threads_for(all.size(), file), [&](std::size_t index) {
    all[index] = read_segment(file, static_cast<std::uint32_t>(index));
  });
  std::vector<FoundSegment> found;
  for (const auto& segment : all) {
    if (segment) found.push_back(*segment);
  }
  std::ranges::sort(found, {}, [](const FoundSegment& segment) { return segment.header.sequence; });
  for (FoundSegment& segment : found) {
    segment.unsynced =
        &segment == &found.back() || segment.header.sequence >= found.back().header.first_unsynced;
  }
  return found;
}

void drop_stale(std::vector<TableEntry>& table, const SegmentInfo& segment, const Superblock& layout) {
  std::erase_if(table, [&](const TableEntry& entry) {
    return entry.crc != header_crc(entry, layout.salt + segment.sequence);
  });
}

// Loads the next round by reading the tables of the first segments in `remaining`. A segment without a usable
// table forms a round by itself.
Round load_round(const CardFile& file, std::span<FoundSegment> remaining, std::size_t max_records) {
  const std::size_t drives = file.superblock().drives;
  const auto limit = std::min(remaining.size(), kRoundSegments * drives);
  std::size_t count = 0;
  std::size_t records = 0;
  while (count < limit && records <= max_records && remaining[count].has_usable_table())
    records += *remaining[count++].info.table_entries;
  if (count == 0) return {remaining.first(std::min<std::size_t>(limit, 1))};
  Round round{remaining.first(count)};
  parallel_for(count, threads_for(count, file), [&](std::size_t number) {
    FoundSegment& segment = round.segments[number];
    segment.table = LogReader(file).read_table(segment.info);
    if (!segment.table) return;
    if (segment.info.scale.tick_ms != 0) segment.oldest = oldest_record(segment.info.scale, *segment.table);
    drop_stale(*segment.table, segment.info, file.superblock());
  });
  if (!std::ranges::all_of(round.segments, [](const auto& segment) { return segment.table.has_value(); }))
    return round;
  round.shards.resize(drives);
  for (auto& shard : round.shards)
    shard.reserve(std::min(records, records / drives * 9 / 8));  // the shards are not exactly even
  std::uint32_t position = 0;
  for (const FoundSegment& segment : round.segments) {
    for (const TableEntry& record : *segment.table) {
      const auto entry = IndexEntry::of(record, segment.info.index);
      round.shards[ShardedKeyIndex::shard_of(entry.key, drives)].push_back({entry, position++, record.kind});
      if (record.kind == RecordKind::value) ++round.values;
    }
  }
  parallel_for(drives, drives, [&](std::size_t shard) {
    std::ranges::stable_sort(round.shards[shard], KeyOrder{},
                             [](const auto& record) -> const nvme::KvKey& { return record.entry.key; });
  });
  return round;
}

class Recovery {
 public:
  Recovery(CardFile& file, SegmentManager& segments, RecordIndex& index, LogWriter& writer)
      : file_(file),
        reader_(file),
        segments_(segments),
        index_(index),
        writer_(writer),
        found_(find_segments(file)) {}

  void run();

 private:
  void report_progress();
  [[nodiscard]] bool replay_in_bulk(const Round& round);
  void replay(const std::vector<TableEntry>& table);
  void replay_by_scan(const FoundSegment& segment);
  void restore_stale_marks(const FoundSegment& segment, std::vector<TableEntry>& records);
  void enforce_max_keys();

  CardFile& file_;
  const LogReader reader_;
  SegmentManager& segments_;
  RecordIndex& index_;
  LogWriter& writer_;
  std::vector<FoundSegment> found_;
  std::size_t replayed_{0};  // number of leading segments in found_ that have been replayed
  std::size_t dropped_{0};   // number of leading segments in found_ that enforce_max_keys() has erased
  std::uint64_t gaps_{0};
  TimePoint next_report_{};
};

// Replays the log, one Round of segments at a time. Background threads meanwhile read and sort the next
// Round.
void Recovery::run() {
  const auto max_records = std::min<std::size_t>(kRoundRecords * file_.superblock().drives,
                                                 index_.stats().max_keys / kMinRoundsPerIndex);
  const auto load_from = [&](std::size_t first) {
    return std::async(kThreadIfPossible, load_round, std::cref(file_), std::span(found_).subspan(first),
                      max_records);
  };
  EraseSchedule* const erasures = writer_.erase_schedule();
  auto loading = load_from(0);
  while (replayed_ < found_.size()) {
    const Round round = loading.get();
    loading = load_from(replayed_ + round.segments.size());
    const bool in_bulk = replay_in_bulk(round);
    for (FoundSegment& segment : round.segments) {
      report_progress();
      if (!segment.table) {
        replay_by_scan(segment);
      } else if (!in_bulk) {
        segments_.activate(segment.info);
        replay(*segment.table);
      }
      if (segment.table && erasures != nullptr) erasures->on_recovered(segment.info.index, segment.oldest);
      segment.table.reset();
      ++replayed_;
      enforce_max_keys();
    }
  }
  index_.end_recovery();
  const StoreStats stats = index_.stats();
  log_event(gaps_ == 0 ? Level::info : Level::warning, "store_recovered",
            {{"keys", stats.keys},
             {"bytes", stats.bytes},
             {"segments", replayed_ - dropped_},
             {"gaps", gaps_},
             {"read_bytes", file_.bytes_read()},
             {"index_bytes", stats.index_bytes}});
}

void Recovery::report_progress() {
  if (Clock::now() < next_report_) return;
  log_event(Level::info, "store_recovering",
            {{"segments_done", replayed_}, {"segments", found_.size()}, {"keys", index_.stats().keys}});
  next_report_ = Clock::now() + kProgressInterval;
}

// Equivalent to replay() on each segment of the round, but with far fewer CPU cache misses. Only the eviction
// policy receives the records in log order. The key index receives them in key order, on one thread per
// shard.
//
// Does nothing and returns false if a table is missing, if max_keys would be exceeded, or if a crash left a
// superseded record without its stale mark.
bool Recovery::replay_in_bulk(const Round& round) {
  const auto supersedes = [](const Round::Record& older, const Round::Record& newer) {
    return older.kind == RecordKind::value && older.entry.key == newer.entry.key;
  };
  const auto indexed = [this](const Round::Record& record) { return index_.is_indexed(record.entry.key); };
  const auto shards = round.shards.size();
  if (shards == 0 || !index_.has_space(round.values)) return false;
  std::atomic<bool> repeats_key{false};
  parallel_for(shards, shards, [&](std::size_t shard) {
    const auto& records = round.shards[shard];
    if (std::ranges::adjacent_find(records, supersedes) != records.end() ||
        std::ranges::any_of(records, indexed))
      repeats_key = true;
  });
  if (repeats_key) return false;

  std::vector<EvictionPolicy::Handle> handles;
  for (const FoundSegment& segment : round.segments) {
    segments_.activate(segment.info);
    index_.admit_in_bulk(*segment.table, handles);
  }
  parallel_for(shards, shards, [&](std::size_t shard) {
    for (auto [entry, position, kind] : round.shards[shard]) {
      entry.handle = handles[position];
      if (kind == RecordKind::value) index_.insert_admitted(entry);
    }
  });
  return true;
}

void Recovery::replay(const std::vector<TableEntry>& table) {
  for (const TableEntry& record : table) {
    if (const auto superseded = index_.insert(record)) writer_.mark_stale(*superseded);
  }
}

// Scans the segment and replays its intact records. The segment is then sealed with a table of exactly those
// records, unless it is the newest segment and was still open.
void Recovery::replay_by_scan(const FoundSegment& segment) {
  const Superblock& layout = file_.superblock();
  const SegmentHeader* const next = replayed_ + 1 < found_.size() ? &found_[replayed_ + 1].header : nullptr;
  const bool end_known = next != nullptr && next->previous_sequence == segment.header.sequence;
  SegmentInfo extent = segment.info;
  extent.record_bytes = bytes_before(end_known ? next->previous_used : layout.segment_bytes, layout);
  SegmentScan scan = reader_.scan(extent);
  if (segment.info.scale.tick_ms == 0) gaps_ += scan.gaps;  // Under a maximum age, the expiry leaves gaps.
  writer_.resume(extent, scan);
  drop_stale(scan.table, extent, layout);
  if (segment.unsynced) restore_stale_marks(segment, scan.table);
  replay(scan.table);
  if (next != nullptr || segment.info.table_entries) writer_.seal_active();
}

// Finds the records that are marked stale only in the table, marks their headers, and removes them from
// `records`.
//
// A power cut can preserve the mark in the table and lose the mark in the header. An earlier run may have
// relied on the table and treated the record as stale, so the record must not reappear.
void Recovery::restore_stale_marks(const FoundSegment& segment, std::vector<TableEntry>& records) {
  const auto table = reader_.read_table(segment.info).value_or(std::vector<TableEntry>{});
  std::erase_if(records, [&](const TableEntry& record) {
    const auto entry = std::ranges::lower_bound(table, record.unit, {}, &TableEntry::unit);
    const bool marked = entry != table.end() && entry->crc == (record.crc ^ kStaleMask);
    if (marked) writer_.mark_stale({IndexEntry::of(record, segment.info.index), segment.info.sequence});
    return marked;
  });
}

// Erases the oldest segments while the index exceeds max_keys, which may have been lowered since the last
// run. The live records of those segments are lost: they cannot be copied, because the end of the log is not
// known yet.
void Recovery::enforce_max_keys() {
  while (!index_.has_space(0) && dropped_ + 1 < replayed_) {
    const std::uint32_t oldest = found_[dropped_].info.index;
    index_.drop_segment(oldest, reader_.list_records(segments_.info(oldest)));
    if (!writer_.is_synced(oldest) && !writer_.sync()) return segments_.expedite(oldest);
    writer_.start_erase(oldest);
    if (!file_.finish_write()) return segments_.expedite(oldest);
    segments_.release(oldest);
    ++dropped_;
  }
}

}  // namespace

void recover(CardFile& file, SegmentManager& segments, RecordIndex& index, LogWriter& writer) {
  Recovery(file, segments, index, writer).run();
}

ValueCount count_values(const CardFile& file) {
  const Superblock& layout = file.superblock();
  const auto found = find_segments(file);
  std::atomic<std::uint64_t> values{0};
  std::atomic<std::uint64_t> bytes{0};
  parallel_for(found.size(), threads_for(found.size(), file), [&](std::size_t number) {
    SegmentInfo segment = found[number].info;
    segment.record_bytes = bytes_before(layout.segment_bytes, layout);
    auto table = LogReader(file).list_records(segment);
    drop_stale(table, segment, layout);
    for (const TableEntry& record : table) {
      if (record.kind != RecordKind::value) continue;
      ++values;
      bytes += record.value_bytes;
    }
  });
  return {values, bytes};
}

}  // namespace akv::softcard
