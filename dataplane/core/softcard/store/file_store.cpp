#include "softcard/store/file_store.hpp"

#include <algorithm>
#include <array>
#include <cerrno>

#include "base/events.hpp"

namespace akv::softcard {

std::uint32_t FileStore::max_value_bytes() const noexcept {
  return file_.superblock().max_value_bytes;
}

// Alignment costs up to 8 KiB, so small values are copied instead.
SharedBytes FileStore::allocate(std::size_t bytes) const {
  if (align() != kDirectAlign || bytes < 8 * kDirectAlign) return allocate_bytes(bytes);
  const auto record = allocate_aligned(sizeof(RecordHeader) + bytes);
  return {record, record.get() + sizeof(RecordHeader)};
}

std::optional<std::uint32_t> FileStore::find(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto* const entry = index_.find(key);
  return entry != nullptr && entry->live() ? std::optional(entry->value_bytes) : std::nullopt;
}

bool FileStore::touch(const nvme::KvKey& key) {
  const std::lock_guard lock(mutex_);
  const auto* const entry = index_.find(key);
  if (entry == nullptr || !entry->live()) return false;
  policy_.touch(entry->handle, EvictionPolicy::Use::lookup, std::chrono::steady_clock::now());
  return true;
}

void FileStore::walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const {
  const std::lock_guard lock(mutex_);
  index_.walk(start, [&](const IndexEntry& entry) { return !entry.live() || visit(entry.key); });
}

StoreStats FileStore::stats() const noexcept {
  const std::lock_guard lock(mutex_);
  return {.keys = policy_.size(),
          .bytes = bytes_,
          .capacity = file_.superblock().capacity,
          .evictions = evictions_,
          .moves = moves_,
          .corrupt = corrupt_,
          .index_bytes = index_.memory_bytes() + policy_.memory_bytes(),
          .max_keys = max_keys_,
          .bytes_stored = bytes_stored_,
          .file_bytes_written = bytes_written_,
          .io_engine = file_.ring() != nullptr ? "io_uring" : "threads",
          .eviction_age = policy_.eviction_age()};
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
  finish_puts(/*wait=*/true);
  invalidate_corrupt();
  if (value.size > max_value_bytes()) return nvme::kCapacityExceeded;
  const bool exists = find(key).has_value();
  const auto status = check_store_options(exists, options);
  if (status != nvme::kSuccess) return status;
  if (!exists && !ensure_index_space()) return nvme::kInternalError;
  return write_record(RecordKind::value, key, value);
}

nvme::Status FileStore::remove(const nvme::KvKey& key) {
  finish_puts(/*wait=*/true);
  invalidate_corrupt();
  const auto location = locate(key);
  if (!location) return nvme::kKvKeyDoesNotExist;
  const auto status = write_record(RecordKind::removed, key, {});
  return status == nvme::kSuccess && !location->entry.live() ? nvme::kKvKeyDoesNotExist : status;
}

// After a write error, abandons the rest of the segment and retries once in the next.
nvme::Status FileStore::write_record(RecordKind kind, const nvme::KvKey& key, const Value& value) {
  const auto bytes = record_bytes(value.size, align());
  for (int tries = 0; tries < 2; ++tries) {
    errno = 0;
    if (const auto record = ensure_space(bytes) ? append(kind, key, value) : std::nullopt) {
      apply(*record, in_use_.back());
      bytes_stored_ += value.size;
      return nvme::kSuccess;
    }
    const int error = errno;
    log_write_error(error);
    if (error == ENOSPC) return nvme::kCapacityExceeded;
    if (tries == 0 && !next_segment()) break;
  }
  return nvme::kInternalError;
}

void FileStore::log_write_error(int error) {
  if (const auto occurrences = write_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "file_write_failed",
              {{"segment", in_use_.back()}, {"errno", error}, {"times", occurrences}});
  }
}

// Writes a record without indexing it. Returns nullopt on an I/O error.
std::optional<TableEntry> FileStore::append(RecordKind kind, const nvme::KvKey& key, const Value& value) {
  const auto index = in_use_.back();
  const auto record = make_record(kind, key, value);
  if (!file_.write(file_offset(index, segments_[index].used),
                   {nvme::wire_bytes(record.header), value.view(), has_record_layout(value)}))
    return std::nullopt;
  reserve_space(record);
  return record.entry;
}

FileStore::NewRecord FileStore::make_record(RecordKind kind, const nvme::KvKey& key,
                                            const Value& value) const {
  const auto& segment = segments_[in_use_.back()];
  NewRecord record{.header = {.kind = kind,
                              .key_length = key.length,
                              .sequence = segment.sequence,
                              .value_bytes = value.size,
                              .value_crc = value.crc ? *value.crc : crc32c(value.view()),
                              .key = key.bytes,
                              .previous = segment.last_crc},
                   .entry = {.key = key.bytes,
                             .unit = static_cast<std::uint32_t>(segment.used / kRecordAlign),
                             .value_bytes = value.size,
                             .key_length = key.length,
                             .kind = kind}};
  record.header.lineage = record.entry.lineage = read_lineage(value.view());
  seal(record.header, salt());
  record.entry.crc = header_crc(record.entry, salt() + segment.sequence);
  return record;
}

void FileStore::reserve_space(const NewRecord& record) noexcept {
  auto& segment = segments_[in_use_.back()];
  active_table_.push_back(record.entry);
  const auto bytes = record_bytes(record.header.value_bytes, align());
  segment.used += bytes;
  bytes_written_ += bytes;
  segment.last_crc = record.header.crc;
}

// Updates the index for a written record and marks the previous version stale.
void FileStore::apply(const TableEntry& record, std::uint32_t segment) noexcept {
  const auto key = record.kv_key();
  std::optional<Location> old;
  {
    const std::lock_guard lock(mutex_);
    if (auto* const entry = index_.find(key)) {
      old = {*entry, segments_[entry->segment].sequence};
      erase_entry(*entry);
    }
    if (record.kind == RecordKind::value) {
      IndexEntry& entry = index_.insert(
          {.key = key, .segment = segment, .unit = record.unit, .value_bytes = record.value_bytes});
      entry.handle = admit(record, segment);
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
  segments_[segment].has_unmarked = true;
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
  while (!fits(bytes)) {
    if (!next_segment()) return false;
  }
  return true;
}

bool FileStore::index_has_space() const {
  const std::lock_guard lock(mutex_);
  return index_.size() + staged_.size() < max_keys_;
}

// Enforces max_keys. With small values, this evicts before the file is full.
bool FileStore::ensure_index_space() {
  while (!index_has_space()) {
    if (!reclaim()) return false;
  }
  return true;
}

// Moves on to the next segment and replenishes the spare.
bool FileStore::next_segment() {
  const auto ensure_spare = [this] { return !free_.empty() || reclaim(); };
  return ensure_spare() && rotate() && ensure_spare();
}

// Seals the active segment and opens a free one.
bool FileStore::rotate() {
  if (free_.empty()) return false;
  seal_active();
  return open_segment(free_.front());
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
  if (!file_.write(file_offset(index, table_offset(trailer.records)), {tail})) {
    if (const auto occurrences = seal_error_log_.count(); occurrences != 0)
      log_event(Level::error, "segment_not_sealed", {{"segment", index}, {"times", occurrences}});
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
  if (!file_.write(file_offset(index, 0), {nvme::wire_bytes(header)})) return false;
  std::erase(free_, index);
  in_use_.push_back(index);
  active_table_.clear();
  const std::lock_guard lock(mutex_);
  segments_[index] = {.sequence = ++last_sequence_, .used = align(), .last_crc = header.crc};
  return true;
}

// Counts a new record as live and adds it to the policy. Requires mutex_.
EvictionPolicy::Handle FileStore::admit(const TableEntry& record, std::uint32_t segment) noexcept {
  const auto bytes = record_bytes(record.value_bytes, align());
  bytes_ += record.value_bytes;
  live_bytes_ += bytes;
  segments_[segment].live_bytes += bytes;
  ++segments_[segment].entries;
  // A small value is charged for its part of max_keys, so that filling the index also uses up a fair share.
  const auto charge = std::max(bytes, std::min(file_.superblock().capacity / max_keys_, segment_bytes()));
  return policy_.insert(record.kv_key(), record.lineage, static_cast<std::uint32_t>(charge),
                        std::chrono::steady_clock::now());
}

// Turns a record that has left the policy into garbage. Requires mutex_.
void FileStore::retire(IndexEntry& entry) noexcept {
  const auto bytes = record_bytes(entry.value_bytes, align());
  entry.handle = EvictionPolicy::kNone;
  bytes_ -= entry.value_bytes;
  live_bytes_ -= bytes;
  segments_[entry.segment].live_bytes -= bytes;
}

// Requires mutex_. Invalidates `entry`.
void FileStore::erase_entry(IndexEntry& entry) noexcept {
  if (entry.live()) {
    policy_.erase(entry.handle);
    retire(entry);
  }
  --segments_[entry.segment].entries;
  index_.erase(nvme::KvKey(entry.key));
}

}  // namespace akv::softcard
