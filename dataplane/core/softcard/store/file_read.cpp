// FileStore's reads: decoding and verifying records and segment tables.
#include <array>
#include <new>
#include <utility>

#include "base/events.hpp"
#include "softcard/store/file_store.hpp"

namespace akv::softcard {
namespace {

bool is_well_formed(const RecordHeader& record, const Superblock& layout, std::uint64_t sequence,
                    std::uint64_t offset) {
  return record.magic == kRecordMagic && record.sequence == sequence && record.key_length >= 1 &&
         record.key_length <= nvme::kKvKeyMaxBytes && record.value_bytes <= layout.max_value_bytes &&
         offset + record_bytes(record.value_bytes, layout.align) <= layout.segment_bytes &&
         (record.kind == RecordKind::value || record.kind == RecordKind::removed);
}

bool is_well_formed(const TableEntry& entry, const Superblock& layout) {
  return entry.key_length >= 1 && entry.key_length <= nvme::kKvKeyMaxBytes &&
         entry.value_bytes <= layout.max_value_bytes &&
         entry.unit * kRecordAlign + record_bytes(entry.value_bytes, layout.align) <= layout.segment_bytes &&
         (entry.kind == RecordKind::value || entry.kind == RecordKind::removed);
}

}  // namespace

std::optional<FileStore::DecodedRecord> FileStore::decode(std::span<const std::byte> raw,
                                                          std::uint64_t sequence,
                                                          std::uint64_t offset) const {
  DecodedRecord found{.record = nvme::read_wire<RecordHeader>(raw.first<sizeof(RecordHeader)>())};
  if (!is_well_formed(found.record, file_.superblock(), sequence, offset)) return std::nullopt;
  const std::uint32_t crc = header_crc(found.record, salt());
  found.stale = found.record.crc == (crc ^ kStaleMask);
  if (found.record.crc != crc && !found.stale) return std::nullopt;
  found.record.crc = crc;
  return found;
}

std::optional<FileStore::DecodedRecord> FileStore::read_record(std::uint32_t segment, std::uint64_t sequence,
                                                               std::uint64_t offset) const {
  if (offset + sizeof(RecordHeader) > segment_bytes()) return std::nullopt;
  std::array<std::byte, sizeof(RecordHeader)> raw{};
  if (!file_.read(file_offset(segment, offset), raw)) return std::nullopt;
  return decode(raw, sequence, offset);
}

// Reads header and value in one call.
std::optional<FileStore::DecodedRecord> FileStore::read_and_verify(const Location& location,
                                                                   Value& value) const {
  const auto& entry = location.entry;
  const auto blocks = file_.read_shared(file_offset(entry.segment, entry.unit * kRecordAlign),
                                        sizeof(RecordHeader) + entry.value_bytes);
  return blocks ? verify(location, blocks, value) : std::nullopt;
}

// Returns nullopt if verification fails. `value` aliases `blocks`.
std::optional<FileStore::DecodedRecord> FileStore::verify(const Location& location, const SharedBytes& blocks,
                                                          Value& value) const {
  const auto& entry = location.entry;
  const auto offset = std::uint64_t{entry.unit} * kRecordAlign;
  const auto found = decode({blocks.get(), sizeof(RecordHeader)}, location.sequence, offset);
  if (!found || found->record.key != entry.key.bytes || found->record.key_length != entry.key.length ||
      found->record.value_bytes != entry.value_bytes) {
    return std::nullopt;
  }
  const std::span<const std::byte> body(blocks.get() + sizeof(RecordHeader), entry.value_bytes);
  if (crc32c(body) != found->record.value_crc) return std::nullopt;
  value = {.bytes = std::shared_ptr<const std::byte[]>(blocks, body.data()),
           .size = entry.value_bytes,
           .memory = aligned_allocation_bytes(sizeof(RecordHeader) + entry.value_bytes),
           .crc = found->record.value_crc};
  return found;
}

// Rejects stale records, which can be in the index if marking their table entry failed.
bool FileStore::read_value(const Location& location, Value& value) const {
  const auto found = read_and_verify(location, value);
  return found && !found->stale;
}

// Reads a sealed segment's table. Returns nullopt if any entry is invalid.
std::optional<std::vector<TableEntry>> FileStore::read_table(std::uint32_t segment,
                                                             const Segment& state) const {
  const auto bytes = state.records * sizeof(TableEntry);
  if (bytes == 0) return std::vector<TableEntry>{};
  const auto raw = file_.read_shared(file_offset(segment, table_offset(state.records)), bytes);
  if (!raw) return std::nullopt;
  std::vector<TableEntry> table;
  table.reserve(state.records);
  for (std::size_t i = 0; i < state.records; ++i) {
    const std::span<const std::byte> one(raw.get() + i * sizeof(TableEntry), sizeof(TableEntry));
    table.push_back(nvme::read_wire<TableEntry>(one.first<sizeof(TableEntry)>()));
    const auto& entry = table.back();
    const auto crc = header_crc(entry, salt() + state.sequence);
    const bool crc_ok = entry.crc == crc || entry.crc == (crc ^ kStaleMask);
    if (!crc_ok || !is_well_formed(entry, file_.superblock())) return std::nullopt;
  }
  return table;
}

// Lists a segment's records from its table, or by scanning if the table is unusable.
std::vector<TableEntry> FileStore::list_records(std::uint32_t segment) const {
  if (segments_[segment].sealed) {
    if (auto table = read_table(segment, segments_[segment])) return std::move(*table);
    log_event(Level::error, "table_unreadable", {{"segment", segment}});
  }
  std::vector<TableEntry> all;
  const auto end = segments_[segment].used;
  for (auto offset = align(); offset < end;) {
    const auto found = read_record(segment, segments_[segment].sequence, offset);
    if (!found) {
      const auto next = find_record(segment, offset + align(), end);
      if (!next) break;
      offset = *next;
      continue;
    }
    all.push_back({.key = found->record.key,
                   .unit = static_cast<std::uint32_t>(offset / kRecordAlign),
                   .value_bytes = found->record.value_bytes,
                   .key_length = found->record.key_length,
                   .kind = found->record.kind});
    offset += record_bytes(found->record.value_bytes, align());
  }
  return all;
}

std::optional<FileStore::Location> FileStore::locate(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto* const entry = index_.find(key);
  if (entry == nullptr) return std::nullopt;
  return Location{*entry, segments_[entry->segment].sequence};
}

// Returns the live entry that still points to `location`, or null. Requires mutex_.
IndexEntry* FileStore::entry_at(const Location& location) noexcept {
  auto* const entry = index_.find(location.entry.key);
  const bool unchanged = entry != nullptr && entry->live() && entry->same_location(location.entry) &&
                         segments_[entry->segment].sequence == location.sequence;
  return unchanged ? entry : nullptr;
}

bool FileStore::start_get(IoRing& ring, const nvme::KvKey& key, QueuedGet& get, void* tag) const noexcept {
  const auto location = file_.can_queue(FaultOp::file_read) ? locate(key) : std::nullopt;
  if (!location || !location->entry.live()) return false;
  get.location = *location;
  const auto& entry = location->entry;
  try {
    return file_.start_read(ring, file_offset(entry.segment, entry.unit * kRecordAlign),
                            sizeof(RecordHeader) + entry.value_bytes, get.read, tag);
  } catch (const std::bad_alloc&) {
    return false;
  }
}

bool FileStore::finish_get(const QueuedGet& get, int result, Value& value) noexcept {
  if (!file_.finish_read(get.read, result)) return false;
  if (const auto found = verify(get.location, get.read.blocks, value); !found || found->stale) return false;
  const std::lock_guard lock(mutex_);
  if (const auto* const entry = entry_at(get.location))
    policy_.touch(entry->handle, EvictionPolicy::Use::read, std::chrono::steady_clock::now());
  return true;
}

// Reads without the lock, so the record may be relocated or evicted concurrently. A failed read means
// corruption only if the index still points to the same location. Otherwise it is retried.
nvme::Status FileStore::get(const nvme::KvKey& key, Value& value) {
  while (const auto location = locate(key)) {
    if (!location->entry.live()) break;
    const bool read = read_value(*location, value);
    // If the whole drive fails, the record may be intact once it recovers.
    if (!read && !file_.is_readable()) return nvme::kInternalError;
    const std::lock_guard lock(mutex_);
    auto* const entry = entry_at(*location);
    if (read) {
      if (entry != nullptr)
        policy_.touch(entry->handle, EvictionPolicy::Use::read, std::chrono::steady_clock::now());
      return nvme::kSuccess;
    }
    if (entry == nullptr) continue;
    if (const auto occurrences = corruption_log_.count(); occurrences != 0) {
      log_event(Level::error, "record_corrupt",
                {{"segment", entry->segment},
                 {"offset", std::uint64_t{entry->unit} * kRecordAlign},
                 {"times", occurrences}});
    }
    unreadable_.push_back(*location);
    erase_entry(*entry);
    ++corrupt_;
    return nvme::kKvUnrecoveredError;
  }
  return nvme::kKvKeyDoesNotExist;
}

}  // namespace akv::softcard
