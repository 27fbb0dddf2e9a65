// FileStore startup: rebuilds the index from the tables of sealed segments and by scanning unsealed ones.
#include <algorithm>
#include <array>
#include <cerrno>
#include <random>
#include <stdexcept>
#include <string>
#include <system_error>

#include "base/events.hpp"
#include "softcard/store/file_store.hpp"

namespace akv::softcard {
namespace {

constexpr std::size_t kScanBytes = std::size_t{64} << 10U;
// The policy's hash table has this many keys per bucket at max_keys.
constexpr std::uint64_t kKeysPerBucket = 4;
constexpr const char* kRemedy = "replace the drive, or remove the file to start with an empty card";

}  // namespace

FileStore::FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout)
    : file_(spec),
      max_keys_(spec.max_keys == 0 ? default_max_keys(spec.capacity) : spec.max_keys),
      segments_(file_.superblock().segments),
      policy_(std::min(max_keys_, spec.capacity / align()) / kKeysPerBucket, share_timeout) {
  recover();
}

void FileStore::recover() {
  const auto found = find_segments();
  for (std::size_t i = 0; i < found.size(); ++i) {
    replay_segment(found, i);
    // max_keys may have been lowered. Nothing can be copied before the end of the log is known.
    while (index_.size() > max_keys_ && in_use_.size() > 1 &&
           free_segment(in_use_.front(), /*keep_live=*/false)) {
    }
  }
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

void FileStore::replay_segment(const std::vector<RecoveredSegment>& found, std::size_t number) {
  const auto& [header, index] = found[number];
  segments_[index].sequence = last_sequence_ = header.sequence;
  segments_[index].last_crc = header.crc;
  in_use_.push_back(index);
  active_table_.clear();
  if (replay_table(index)) return;
  const bool newest = number + 1 == found.size();
  const bool end_known = !newest && found[number + 1].header.previous_sequence == header.sequence;
  const std::uint64_t whole = segment_bytes();
  replay_records(index, end_known ? std::min(found[number + 1].header.previous_used, whole) : whole, newest);
}

// Returns the used segments, oldest first, and puts the rest on the free list.
std::vector<FileStore::RecoveredSegment> FileStore::find_segments() {
  std::vector<RecoveredSegment> found;
  for (std::uint32_t index = 0; index < segments_.size(); ++index) {
    std::array<std::byte, sizeof(SegmentHeader)> raw{};
    // Skipping an unreadable segment is unsafe. Its records would never be marked stale, and would reappear
    // if the read later succeeded.
    if (!file_.read(file_offset(index, 0), raw)) {
      throw std::system_error(errno, std::generic_category(),
                              "cannot read the card file at byte " + std::to_string(file_offset(index, 0)) +
                                  " (segment header); " + kRemedy);
    }
    const auto header = nvme::read_wire<SegmentHeader>(raw);
    const bool valid =
        header.magic == kSegmentMagic && header.sequence != 0 && header.crc == header_crc(header, salt());
    if (valid) {
      found.push_back({header, index});
    } else {
      free_.push_back(index);
    }
  }
  std::ranges::sort(found, {}, [](const RecoveredSegment& segment) { return segment.header.sequence; });
  return found;
}

// Returns false if the segment is unsealed or its table is invalid.
bool FileStore::replay_table(std::uint32_t segment) {
  std::array<std::byte, sizeof(SegmentTrailer)> raw{};
  if (!file_.read(file_offset(segment, segment_bytes() - align()), raw)) return false;
  const auto trailer = nvme::read_wire<SegmentTrailer>(raw);
  auto& state = segments_[segment];
  const bool valid = trailer.magic == kTrailerMagic && trailer.sequence == state.sequence &&
                     trailer.crc == header_crc(trailer, salt()) && trailer.used <= segment_bytes() &&
                     footer_bytes(trailer.records, align()) <= segment_bytes() - trailer.used;
  if (!valid) return false;
  state.records = trailer.records;
  state.used = trailer.used;
  const auto table = read_table(segment);
  if (!table) {
    log_event(Level::error, "table_unreadable", {{"segment", segment}});
    return false;
  }
  state.sealed = true;
  for (const auto& entry : *table) {
    if (entry.crc == header_crc(entry, salt() + state.sequence)) apply(entry, segment);
  }
  return true;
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
