// FileStore startup: rebuilds the index from the tables of sealed segments and by scanning unsealed ones.
#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <future>
#include <random>
#include <stdexcept>
#include <string>
#include <system_error>
#include <utility>

#include "base/events.hpp"
#include "softcard/store/file_store.hpp"

namespace akv::softcard {
namespace {

constexpr std::size_t kScanBytes = std::size_t{64} << 10U;
// The policy's hash table has this many keys per bucket at max_keys.
constexpr std::uint64_t kKeysPerBucket = 4;
constexpr const char* kRemedy = "replace the drive, or remove the file to start with an empty card";
// Limits of a round. Larger rounds fill the index faster, but each record takes 88 bytes until its round
// ends.
constexpr std::size_t kRoundRecords = std::size_t{1} << 19U;
constexpr std::size_t kRoundSegments = 4096;
constexpr std::size_t kPrefetchKeys = 64;
constexpr std::chrono::seconds kProgressInterval{1};
// At a limit on threads, the caller does the work itself.
constexpr auto kThreadIfPossible = std::launch::async | std::launch::deferred;

// Calls `work` for 0 to count - 1. The threads mostly wait for the drive, so cores do not limit their number.
template <typename Work>
void parallel_for(std::size_t count, const Work& work) {
  constexpr std::size_t max_threads = 16;
  constexpr std::size_t min_items_per_thread = 16;
  std::atomic<std::size_t> next{0};
  const auto run = [&] {
    for (auto item = next++; item < count; item = next++)
      work(item);
  };
  std::vector<std::future<void>> helpers;
  while (helpers.size() + 1 < std::min(max_threads, count / min_items_per_thread))
    helpers.push_back(std::async(kThreadIfPossible, run));
  run();
  for (auto& helper : helpers)
    helper.get();
}

}  // namespace

// Consecutive segments that are replayed together.
struct FileStore::Round {
  struct Record {
    IndexEntry entry;
    std::uint32_t position{0};  // in the order of the log
    RecordKind kind{RecordKind::value};
  };
  std::span<RecoveredSegment> segments;
  std::vector<Record> by_key{};
  std::size_t values{0};
};

FileStore::FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout)
    : file_(spec),
      max_keys_(spec.max_keys == 0 ? default_max_keys(spec.capacity) : spec.max_keys),
      segments_(file_.superblock().segments),
      policy_(std::min(max_keys_, spec.capacity / align()) / kKeysPerBucket, share_timeout) {
  recover();
}

// Other threads read and sort the next round while this one fills the index and the policy.
void FileStore::recover() {
  auto found = find_segments();
  const auto load_from = [&](std::size_t first) {
    return std::async(kThreadIfPossible, [&, first] { return load_round(std::span(found).subspan(first)); });
  };
  TimePoint next_report{};
  auto loading = load_from(0);
  for (std::size_t done = 0; done < found.size();) {
    if (Clock::now() >= next_report) {
      log_event(Level::info, "store_recovering",
                {{"segments_done", done}, {"segments", found.size()}, {"keys", policy_.size()}});
      next_report = Clock::now() + kProgressInterval;
    }
    const Round round = loading.get();
    loading = load_from(done + round.segments.size());
    const bool replayed = replay_in_bulk(round);
    for (RecoveredSegment& segment : round.segments) {
      ++done;
      if (!replayed) replay_segment(segment, done < found.size() ? &found[done] : nullptr);
      segment.table.reset();
    }
  }
  policy_.end_recovery();
  // Skip ahead so that the unknown sequence numbers of segments with corrupt headers are not reused.
  last_sequence_ += segments_.size() + std::random_device{}();
  const bool writable = in_use_.empty() ? open_segment(0) : !free_.empty() || reclaim();
  if (!writable) throw std::runtime_error(std::string("cannot write the card file; ") + kRemedy);
  log_event(gaps_ == 0 ? Level::info : Level::warning, "store_recovered",
            {{"keys", policy_.size()},
             {"bytes", bytes_},
             {"segments", in_use_.size()},
             {"gaps", gaps_},
             {"read_bytes", file_.bytes_read()},
             {"index_bytes", stats().index_bytes}});
}

// Returns the used segments, oldest first, and puts the rest on the free list.
std::vector<FileStore::RecoveredSegment> FileStore::find_segments() {
  std::vector<std::optional<RecoveredSegment>> all(segments_.size());
  parallel_for(all.size(),
               [&](std::size_t index) { all[index] = read_segment(static_cast<std::uint32_t>(index)); });
  std::vector<RecoveredSegment> found;
  for (std::uint32_t index = 0; index < all.size(); ++index) {
    if (const auto& segment = all[index]) {
      found.push_back(*segment);
    } else {
      free_.push_back(index);
    }
  }
  std::ranges::sort(found, {}, [](const RecoveredSegment& segment) { return segment.header.sequence; });
  return found;
}

// Reads the header and the trailer. Returns nullopt if the segment is free.
std::optional<FileStore::RecoveredSegment> FileStore::read_segment(std::uint32_t index) const {
  std::array<std::byte, kRecordAlign> raw{};
  // Skipping an unreadable segment is unsafe. Its records would never be marked stale, and would reappear
  // if the read later succeeded.
  if (!file_.read(file_offset(index, 0), raw)) {
    throw std::system_error(errno, std::generic_category(),
                            "cannot read the card file at byte " + std::to_string(file_offset(index, 0)) +
                                " (segment header); " + kRemedy);
  }
  const auto header = nvme::read_wire<SegmentHeader>(raw);
  if (header.magic != kSegmentMagic || header.sequence == 0 || header.crc != header_crc(header, salt()))
    return std::nullopt;
  RecoveredSegment found{header, index, {.sequence = header.sequence, .last_crc = header.crc}};
  if (!file_.read(file_offset(index, segment_bytes() - align()), raw)) return found;
  const auto trailer = nvme::read_wire<SegmentTrailer>(raw);
  found.state.sealed = trailer.magic == kTrailerMagic && trailer.sequence == header.sequence &&
                       trailer.crc == header_crc(trailer, salt()) && trailer.used <= segment_bytes() &&
                       footer_bytes(trailer.records, align()) <= segment_bytes() - trailer.used;
  if (!found.state.sealed) return found;
  found.state.records = trailer.records;
  found.state.used = trailer.used;
  return found;
}

// Reads the tables of the first segments in `remaining`. An unsealed segment is a round of its own.
FileStore::Round FileStore::load_round(std::span<RecoveredSegment> remaining) const {
  const auto limit = std::min(remaining.size(), kRoundSegments);
  std::size_t count = 0;
  std::size_t records = 0;
  while (count < limit && records < kRoundRecords && remaining[count].state.sealed)
    records += remaining[count++].state.records;
  if (count == 0) return {remaining.first(std::min<std::size_t>(limit, 1))};
  Round round{remaining.first(count)};
  parallel_for(count, [&](std::size_t number) {
    RecoveredSegment& segment = round.segments[number];
    segment.table = read_table(segment.index, segment.state);
    segment.state.sealed = segment.table.has_value();
    if (!segment.table) return log_event(Level::error, "table_unreadable", {{"segment", segment.index}});
    std::erase_if(*segment.table, [&](const TableEntry& entry) {
      return entry.crc != header_crc(entry, salt() + segment.state.sequence);
    });
  });
  round.by_key.reserve(records);
  for (const RecoveredSegment& segment : round.segments) {
    if (!segment.table) return round;
    for (const TableEntry& record : *segment.table) {
      const IndexEntry entry{.key = record.kv_key(),
                             .segment = segment.index,
                             .unit = record.unit,
                             .value_bytes = record.value_bytes};
      round.by_key.push_back({entry, static_cast<std::uint32_t>(round.by_key.size()), record.kind});
      if (record.kind == RecordKind::value) ++round.values;
    }
  }
  std::ranges::stable_sort(round.by_key, KeyOrder{},
                           [](const auto& record) -> const nvme::KvKey& { return record.entry.key; });
  return round;
}

// Has the effect of replay_segment() on each segment, with far fewer cache misses: only the policy gets the
// records in the order of the log, and the index gets them by key. Does nothing and returns false if a table
// is missing, max_keys would be exceeded, or a record supersedes one that a crash left unmarked.
bool FileStore::replay_in_bulk(const Round& round) {
  const auto lacks_table = [](const RecoveredSegment& segment) { return !segment.table; };
  const auto supersedes = [](const Round::Record& older, const Round::Record& newer) {
    return older.kind == RecordKind::value && older.entry.key == newer.entry.key;
  };
  const auto indexed = [this](const Round::Record& record) {
    return index_.find(record.entry.key) != nullptr;
  };
  if (std::ranges::any_of(round.segments, lacks_table) || index_.size() + round.values > max_keys_ ||
      std::ranges::adjacent_find(round.by_key, supersedes) != round.by_key.end() ||
      std::ranges::any_of(round.by_key, indexed))
    return false;

  std::vector<EvictionPolicy::Handle> handles;
  std::vector<nvme::KvKey> upcoming;
  for (const RecoveredSegment& segment : round.segments) {
    adopt(segment);
    const auto& table = *segment.table;
    for (std::size_t i = 0; i < table.size(); ++i) {
      if (i % kPrefetchKeys == 0) {
        upcoming.resize(std::min(kPrefetchKeys, table.size() - i));
        std::ranges::transform(std::span(table).subspan(i, upcoming.size()), upcoming.begin(),
                               &TableEntry::kv_key);
        policy_.prefetch(upcoming);
      }
      handles.push_back(table[i].kind == RecordKind::value ? admit(table[i], segment.index)
                                                           : EvictionPolicy::kNone);
    }
  }
  for (const auto& [entry, position, kind] : round.by_key) {
    if (kind == RecordKind::value) index_.insert(entry).handle = handles[position];
  }
  return true;
}

void FileStore::adopt(const RecoveredSegment& segment) {
  segments_[segment.index] = segment.state;
  last_sequence_ = segment.state.sequence;
  in_use_.push_back(segment.index);
}

// `next` is null for the newest segment.
void FileStore::replay_segment(const RecoveredSegment& segment, const RecoveredSegment* next) {
  adopt(segment);
  if (segment.table) {
    for (const TableEntry& record : *segment.table)
      apply(record, segment.index);
  } else {
    const bool end_known = next != nullptr && next->header.previous_sequence == segment.header.sequence;
    const std::uint64_t whole = segment_bytes();
    replay_records(segment.index, end_known ? std::min(next->header.previous_used, whole) : whole,
                   next == nullptr);
  }
  // max_keys may have been lowered. Nothing can be copied before the end of the log is known.
  while (index_.size() > max_keys_ && in_use_.size() > 1 &&
         free_segment(in_use_.front(), /*keep_live=*/false)) {
  }
}

// Replays records up to `end`, skipping unreadable ones. Values are verified only in the newest segment,
// which may have torn writes. The rest are verified on read.
void FileStore::replay_records(std::uint32_t segment, std::uint64_t end, bool newest) {
  auto& state = segments_[segment];
  std::uint64_t offset = align();
  state.used = offset;
  bool linked = true;  // the previous record was valid, so the CRC chain can be checked
  while (offset < end) {
    const auto found = read_record(segment, state.sequence, offset);
    if (!found || (linked && found->record.previous != state.last_crc)) {
      const auto next = find_record(segment, offset + align(), end);
      if (!next) break;
      offset = *next;
      linked = false;
      continue;
    }
    const RecordHeader& record = found->record;
    const bool torn = newest && !value_verifies(record, segment, offset);
    if (!torn) replay_record(*found, segment, offset, newest);
    offset += record_bytes(record.value_bytes, align());
    if (!torn) {
      if (!linked) ++gaps_;
      state.last_crc = record.crc;
      state.used = offset;
    }  // a torn record at the end of the log is overwritten later
    linked = !torn;
  }
}

void FileStore::replay_record(const DecodedRecord& found, std::uint32_t segment, std::uint64_t offset,
                              bool newest) {
  TableEntry entry{.key = found.record.key,
                   .unit = static_cast<std::uint32_t>(offset / kRecordAlign),
                   .value_bytes = found.record.value_bytes,
                   .key_length = found.record.key_length,
                   .kind = found.record.kind,
                   .lineage = found.record.lineage};
  entry.crc = header_crc(entry, salt() + segments_[segment].sequence);
  if (newest) {
    active_table_.push_back(entry);
    if (found.stale) active_table_.back().crc ^= kStaleMask;
  }
  if (!found.stale) apply(entry, segment);
}

// Scans [from, end) for the next valid record header.
std::optional<std::uint64_t> FileStore::find_record(std::uint32_t segment, std::uint64_t from,
                                                    std::uint64_t end) const {
  while (from + sizeof(RecordHeader) <= end) {
    const std::size_t size = std::min<std::uint64_t>(kScanBytes, (end - from) / kRecordAlign * kRecordAlign);
    if (const auto part = file_.read_shared(file_offset(segment, from), size)) {
      for (std::size_t step = 0; step + sizeof(RecordHeader) <= size; step += align()) {
        const std::span<const std::byte> raw(part.get() + step, sizeof(RecordHeader));
        if (decode(raw, segments_[segment].sequence, from + step)) return from + step;
      }
    }
    from += size;
  }
  return std::nullopt;
}

bool FileStore::value_verifies(const RecordHeader& record, std::uint32_t segment,
                               std::uint64_t offset) const {
  const IndexEntry entry{.key = {record.key, record.key_length},
                         .segment = segment,
                         .unit = static_cast<std::uint32_t>(offset / kRecordAlign),
                         .value_bytes = record.value_bytes};
  Value value;
  return read_and_verify({entry, segments_[segment].sequence}, value).has_value();
}

}  // namespace akv::softcard
