#include "softcard/store/file_store.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <new>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {
namespace {

// Segments reclaimed with relocation per put before falling back to plain eviction. Bounds the put's latency.
constexpr int kMaxRelocationRounds = 4;

nvme::KvKey key_of(const TableEntry& entry) {
  return {.bytes = entry.key, .length = entry.key_length};
}

}  // namespace

std::uint32_t FileStore::max_value_bytes() const noexcept {
  return file_.superblock().max_value_bytes;
}

std::optional<std::uint32_t> FileStore::find(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto* const entry = index_.find(key);
  return entry == nullptr ? std::nullopt : std::optional(entry->value_bytes);
}

void FileStore::walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const {
  const std::lock_guard lock(mutex_);
  index_.walk(start, [&](const IndexEntry& entry) { return visit(entry.key); });
}

StoreStats FileStore::stats() const noexcept {
  const std::lock_guard lock(mutex_);
  return {.keys = index_.size(),
          .bytes = bytes_,
          .capacity = file_.superblock().capacity,
          .evictions = evictions_,
          .moves = moves_,
          .corrupt = corrupt_,
          .index_bytes = index_.memory_bytes(),
          .max_keys = max_keys_};
}

void FileStore::flush() {
  invalidate_corrupt();
  file_.sync();
}

// Pops each entry only after marking it, so that std::bad_alloc loses none.
void FileStore::invalidate_corrupt() {
  while (const auto location = first_unreadable()) {
    mark_stale(*location);
    const std::lock_guard lock(mutex_);
    unreadable_.pop_front();
  }
}

std::optional<FileStore::Location> FileStore::first_unreadable() const {
  const std::lock_guard lock(mutex_);
  return unreadable_.empty() ? std::nullopt : std::optional(unreadable_.front());
}

nvme::Status FileStore::put(const nvme::KvKey& key, Value value, std::uint8_t options) {
  invalidate_corrupt();
  if (value.size > max_value_bytes()) return nvme::kCapacityExceeded;
  const bool exists = find(key).has_value();
  const auto status = check_store_options(exists, options);
  if (status != nvme::kSuccess) return status;
  if (!exists && !ensure_index_space()) return nvme::kInternalError;
  return write_record(RecordKind::value, key, value.view());
}

nvme::Status FileStore::remove(const nvme::KvKey& key) {
  invalidate_corrupt();
  if (!find(key)) return nvme::kKvKeyDoesNotExist;
  return write_record(RecordKind::removed, key, {});
}

// After a write error, abandons the rest of the segment and retries once in the next.
nvme::Status FileStore::write_record(RecordKind kind, const nvme::KvKey& key,
                                     std::span<const std::byte> value) {
  const auto bytes = record_bytes(value.size(), align());
  for (int tries = 0; tries < 2; ++tries) {
    errno = 0;
    if (ensure_space(bytes) && append(kind, key, value, 0)) return nvme::kSuccess;
    const int error = errno;
    log_write_error(error);
    if (error == ENOSPC) return nvme::kCapacityExceeded;
    int relocation_rounds = 0;
    if (tries == 0 && !next_segment(relocation_rounds)) break;
  }
  return nvme::kInternalError;
}

void FileStore::log_write_error(int error) {
  if (const auto occurrences = write_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "file_write_failed",
              {{"segment", in_use_.back()}, {"errno", error}, {"times", occurrences}});
  }
}

bool FileStore::append(RecordKind kind, const nvme::KvKey& key, std::span<const std::byte> value,
                       std::uint8_t frequency) {
  const auto index = in_use_.back();
  const auto record = make_record(kind, key, value);
  if (!file_.write(file_offset(index, segments_[index].used), nvme::wire_bytes(record.header), value))
    return false;
  reserve_space(record);
  apply(record.entry, index, frequency);
  return true;
}

FileStore::NewRecord FileStore::make_record(RecordKind kind, const nvme::KvKey& key,
                                            std::span<const std::byte> value) const {
  const auto& segment = segments_[in_use_.back()];
  NewRecord record{.header = {.kind = kind,
                              .key_length = key.length,
                              .sequence = segment.sequence,
                              .value_bytes = static_cast<std::uint32_t>(value.size()),
                              .value_crc = crc32c(value),
                              .key = key.bytes,
                              .previous = segment.last_crc},
                   .entry = {.key = key.bytes,
                             .unit = static_cast<std::uint32_t>(segment.used / kRecordAlign),
                             .value_bytes = static_cast<std::uint32_t>(value.size()),
                             .key_length = key.length,
                             .kind = kind}};
  seal(record.header, salt());
  record.entry.crc = header_crc(record.entry, salt() + segment.sequence);
  return record;
}

void FileStore::reserve_space(const NewRecord& record) {
  auto& segment = segments_[in_use_.back()];
  active_table_.push_back(record.entry);
  segment.used += record_bytes(record.header.value_bytes, align());
  segment.last_crc = record.header.crc;
}

// Updates the index for a written record and marks the previous version stale.
void FileStore::apply(const TableEntry& record, std::uint32_t segment, std::uint8_t frequency) {
  const auto key = key_of(record);
  const auto old = locate(key);
  {
    const std::lock_guard lock(mutex_);
    if (const auto* const entry = index_.find(key)) erase_entry(*entry);
    if (record.kind == RecordKind::value) {
      index_.insert({.key = key,
                     .frequency = frequency,
                     .segment = segment,
                     .unit = record.unit,
                     .value_bytes = record.value_bytes});
      bytes_ += record.value_bytes;
      live_disk_bytes_ += disk_footprint(record.value_bytes);
      ++segments_[segment].live;
    }
  }
  if (old) mark_stale(*old);
}

// Called after the newer record is written. If that record is lost later, the key then misses instead of
// returning old data. Failure to mark is logged but does not fail the write.
void FileStore::mark_stale(const Location& location) {
  const auto segment = location.entry.segment;
  const auto& state = segments_[segment];
  if (state.sequence != location.sequence) return;  // the segment was reclaimed
  const auto offset = std::uint64_t{location.entry.unit} * kRecordAlign;
  const auto found = read_record(segment, location.sequence, offset);
  const std::uint32_t marked = found ? found->record.crc ^ kStaleMask : 0;
  bool done =
      file_.patch(file_offset(segment, offset + offsetof(RecordHeader, crc)), nvme::wire_bytes(marked));
  if (segment == in_use_.back() && !state.sealed) {
    const auto entry = std::ranges::lower_bound(active_table_, location.entry.unit, {}, &TableEntry::unit);
    if (entry != active_table_.end() && entry->unit == location.entry.unit) {
      entry->crc = header_crc(*entry, salt() + location.sequence) ^ kStaleMask;
    }
  } else if (state.sealed) {
    done = mark_in_table(location) && done;
  }
  if (done) return;
  if (const auto occurrences = mark_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "record_not_marked",
              {{"segment", segment}, {"offset", offset}, {"times", occurrences}});
  }
}

// Finds the on-disk table entry by binary search.
bool FileStore::mark_in_table(const Location& location) {
  const auto segment = location.entry.segment;
  const auto table = table_offset(segments_[segment].records);
  std::uint32_t low = 0;
  std::uint32_t high = segments_[segment].records;
  while (low < high) {
    const auto middle = low + (high - low) / 2;
    const auto entry_offset = file_offset(segment, table + middle * sizeof(TableEntry));
    std::array<std::byte, sizeof(TableEntry)> raw{};
    if (!file_.read(entry_offset, raw)) return false;
    const auto entry = nvme::read_wire<TableEntry>(raw);
    if (entry.unit == location.entry.unit) {
      const auto marked = header_crc(entry, salt() + location.sequence) ^ kStaleMask;
      return file_.patch(entry_offset + offsetof(TableEntry, crc), nvme::wire_bytes(marked));
    }
    (entry.unit < location.entry.unit ? low : high) = entry.unit < location.entry.unit ? middle + 1 : middle;
  }
  return false;
}

// Returns true if the active segment has space for the record and its table entry.
bool FileStore::fits(std::uint64_t bytes) const noexcept {
  const auto& newest = segments_[in_use_.back()];
  return !newest.sealed &&
         newest.used + bytes + footer_bytes(active_table_.size() + 1, align()) <= segment_bytes();
}

// Loops because relocated records may fill the new segment.
bool FileStore::ensure_space(std::uint64_t bytes) {
  int relocation_rounds = kMaxRelocationRounds;
  while (!fits(bytes)) {
    if (!next_segment(relocation_rounds)) return false;
  }
  return true;
}

bool FileStore::index_has_space() const {
  const std::lock_guard lock(mutex_);
  return index_.size() + staged_.size() < max_keys_;
}

// Enforces max_keys. With small values, this evicts segments before the file is full.
bool FileStore::ensure_index_space() {
  while (!index_has_space()) {
    int relocation_rounds = 0;
    if (in_use_.size() == 1 && !next_segment(relocation_rounds)) return false;
    if (!index_has_space() && !reclaim_oldest(false)) return false;
  }
  return true;
}

// Seals the active segment, opens the next and replenishes the spares.
bool FileStore::next_segment(int& relocation_rounds) {
  if (free_.empty() && !reclaim_oldest(false)) return false;
  seal_active();
  if (!open_segment(free_.front())) return false;
  while (free_.size() < spare_segments_) {
    if (!reclaim_oldest(relocation_rounds-- > 0)) return false;
  }
  return true;
}

// Writes the footer. If that fails, recovery and eviction scan the segment instead.
void FileStore::seal_active() {
  const auto index = in_use_.back();
  auto& segment = segments_[index];
  if (segment.sealed) return;
  SegmentTrailer trailer;
  trailer.records = static_cast<std::uint32_t>(active_table_.size());
  trailer.sequence = segment.sequence;
  trailer.used = segment.used;
  seal(trailer, salt());
  std::vector<std::byte> tail(footer_bytes(active_table_.size(), align()) - align() + sizeof(SegmentTrailer));
  for (std::size_t i = 0; i < active_table_.size(); ++i)
    nvme::write_wire(std::span(tail).subspan(i * sizeof(TableEntry)), active_table_[i]);
  nvme::write_wire(std::span(tail).last(sizeof(SegmentTrailer)), trailer);
  if (!file_.write(file_offset(index, table_offset(trailer.records)), tail)) {
    log_event(Level::error, "segment_not_sealed", {{"segment", index}});
    return;
  }
  segment.records = trailer.records;
  segment.sealed = true;
}

bool FileStore::open_segment(std::uint32_t index) {
  SegmentHeader header;
  header.sequence = last_sequence_ + 1;
  if (!in_use_.empty()) {
    header.previous_sequence = segments_[in_use_.back()].sequence;
    header.previous_used = segments_[in_use_.back()].used;
  }
  seal(header, salt());
  if (!file_.write(file_offset(index, 0), nvme::wire_bytes(header))) return false;
  std::erase(free_, index);
  in_use_.push_back(index);
  active_table_.clear();
  const std::lock_guard lock(mutex_);
  segments_[index] = {.sequence = ++last_sequence_, .used = align(), .last_crc = header.crc};
  return true;
}

// Frees the oldest segment. With `relocate`, records with a non-zero frequency are copied to the active
// segment. If live data fills less than half of the file, all live records are copied, since dropping garbage
// frees enough space.
bool FileStore::reclaim_oldest(bool relocate) {
  const auto index = in_use_.front();
  if (index == in_use_.back()) return false;
  const bool sparse = live_disk_bytes_ < segments_.size() * segment_bytes() / 2;
  for (const auto& record : list_records(index)) {
    if (relocate && try_relocate(record, index, sparse)) continue;
    const std::lock_guard lock(mutex_);
    const auto* const entry = index_.find(key_of(record));
    if (entry == nullptr || entry->segment != index || entry->unit != record.unit) continue;
    erase_entry(*entry);
    ++evictions_;
  }
  purge(index);
  const std::array<std::byte, sizeof(SegmentHeader)> blank{};
  if (!file_.write(file_offset(index, 0), blank)) return false;
  in_use_.pop_front();
  free_.push_back(index);
  const std::lock_guard lock(mutex_);
  segments_[index] = {};
  return true;
}

// Returns true if the record qualified for relocation and was copied.
bool FileStore::try_relocate(const TableEntry& record, std::uint32_t segment, bool sparse) {
  const auto location = locate(key_of(record));
  if (!location || location->entry.segment != segment || location->entry.unit != record.unit) return false;
  const auto frequency = location->entry.frequency;
  if (frequency == 0 && !sparse) return false;
  const auto bytes = record_bytes(record.value_bytes, align());
  if (!fits(bytes)) {
    if (spare_segments_ < 2 || free_.empty()) return false;
    seal_active();
    if (!open_segment(free_.front())) return false;
  }
  Value value;
  if (!read_value(*location, value)) return false;
  const auto remaining = static_cast<std::uint8_t>(frequency > 0 ? frequency - 1 : 0);
  if (!append(RecordKind::value, location->entry.key, value.view(), remaining)) return false;
  const std::lock_guard lock(mutex_);
  ++moves_;
  return true;
}

// Drops index entries that list_records() missed because the segment is damaged.
void FileStore::purge(std::uint32_t segment) {
  const std::lock_guard lock(mutex_);
  if (segments_[segment].live == 0) return;
  std::vector<nvme::KvKey> remaining;
  index_.walk({}, [&](const IndexEntry& entry) {
    if (entry.segment == segment) remaining.push_back(entry.key);
    return true;
  });
  for (const auto& key : remaining) {
    erase_entry(*index_.find(key));
    ++evictions_;
  }
}

// Requires mutex_. Invalidates `entry`.
void FileStore::erase_entry(const IndexEntry& entry) noexcept {
  bytes_ -= entry.value_bytes;
  live_disk_bytes_ -= disk_footprint(entry.value_bytes);
  --segments_[entry.segment].live;
  index_.erase(nvme::KvKey(entry.key));
}

void FileStore::put_batch(std::span<PutRequest> puts) {
  if (puts.size() == 1) {
    puts[0].status = put(puts[0].key, puts[0].value, puts[0].options);
    return;
  }
  invalidate_corrupt();
  try {
    staged_.reserve(CardFile::kMaxBatchRecords);
    for (PutRequest& request : puts) {
      if (try_stage(request)) continue;
      commit();
      request.status = put(request.key, request.value, request.options);
    }
    commit();
  } catch (const std::bad_alloc&) {
    // Reserved but unwritten records leave a gap in the segment.
    active_table_.resize(active_table_.size() - std::exchange(staged_, {}).size());
    throw;
  }
}

// Adds the record to the batch. Returns false if it needs the slow path, such as eviction or a repeated key.
bool FileStore::try_stage(PutRequest& put) {
  const auto status = check_store_options(find(put.key).has_value(), put.options);
  const auto same = [&put](const Staged& other) { return other.put->key == put.key; };
  const bool batchable = status == nvme::kSuccess && put.value.size <= max_value_bytes() &&
                         fits(record_bytes(put.value.size, align())) && index_has_space() &&
                         staged_.size() < CardFile::kMaxBatchRecords && std::ranges::none_of(staged_, same);
  if (!batchable) return false;
  const auto record = make_record(RecordKind::value, put.key, put.value.view());
  reserve_space(record);
  staged_.push_back({record, &put});
  return true;
}

// Writes the staged records in one call.
void FileStore::commit() {
  if (staged_.empty()) return;
  const auto index = in_use_.back();
  const auto begin = std::uint64_t{staged_.front().record.entry.unit} * kRecordAlign;
  std::array<CardFile::RecordBuffers, CardFile::kMaxBatchRecords> pieces;
  for (std::size_t i = 0; i < staged_.size(); ++i)
    pieces[i] = {nvme::wire_bytes(staged_[i].record.header), staged_[i].put->value.view()};
  const bool written = file_.write_batch(file_offset(index, begin), std::span(pieces).first(staged_.size()));
  if (!written) log_write_error(errno);
  const auto staged = std::exchange(staged_, {});
  if (!written) return retry_individually(staged);
  for (const auto& [record, request] : staged) {
    apply(record.entry, index, 0);
    request->status = nvme::kSuccess;
  }
}

// A failed batch may be partly on disk. Abandon the rest of the segment, so that recovery cannot replay those
// records after newer ones.
void FileStore::retry_individually(std::span<const Staged> staged) {
  active_table_.resize(active_table_.size() - staged.size());
  int relocation_rounds = 0;
  if (!next_segment(relocation_rounds)) log_event(Level::error, "segment_not_begun", {});
  for (const Staged& item : staged)
    item.put->status = put(item.put->key, item.put->value, item.put->options);
}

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

// Reads header and value in one call. `value` aliases the read buffer. Returns nullopt if verification fails.
std::optional<FileStore::DecodedRecord> FileStore::read_and_verify(const Location& location,
                                                                   Value& value) const {
  const auto& entry = location.entry;
  const auto offset = std::uint64_t{entry.unit} * kRecordAlign;
  const auto bytes = sizeof(RecordHeader) + entry.value_bytes;
  const auto blocks = file_.read_shared(file_offset(entry.segment, offset), bytes);
  if (!blocks) return std::nullopt;
  const auto found = decode({blocks.get(), sizeof(RecordHeader)}, location.sequence, offset);
  if (!found || found->record.key != entry.key.bytes || found->record.key_length != entry.key.length ||
      found->record.value_bytes != entry.value_bytes) {
    return std::nullopt;
  }
  const std::span<const std::byte> body(blocks.get() + sizeof(RecordHeader), entry.value_bytes);
  if (crc32c(body) != found->record.value_crc) return std::nullopt;
  value = {.bytes = std::shared_ptr<const std::byte[]>(blocks, body.data()),
           .size = entry.value_bytes,
           .memory = aligned_allocation_bytes(bytes)};
  return found;
}

// Rejects stale records, which can be in the index if marking their table entry failed.
bool FileStore::read_value(const Location& location, Value& value) const {
  const auto found = read_and_verify(location, value);
  return found && !found->stale;
}

// Reads a sealed segment's table. Returns nullopt if any entry is invalid.
std::optional<std::vector<TableEntry>> FileStore::read_table(std::uint32_t segment) const {
  const auto& state = segments_[segment];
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
    if (auto table = read_table(segment)) return std::move(*table);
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

// Reads without the lock, so the record may be relocated or evicted concurrently. A failed read means
// corruption only if the index still points to the same location. Otherwise it is retried.
nvme::Status FileStore::get(const nvme::KvKey& key, Value& value) {
  while (const auto location = locate(key)) {
    const bool read = read_value(*location, value);
    const std::lock_guard lock(mutex_);
    auto* const entry = index_.find(key);
    const bool unchanged = entry != nullptr && entry->same_location(location->entry) &&
                           segments_[entry->segment].sequence == location->sequence;
    if (read) {
      if (unchanged && entry->frequency < kMaxFrequency) ++entry->frequency;
      return nvme::kSuccess;
    }
    if (!unchanged) continue;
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
