#include "softcard/store/file_store.hpp"

#include <algorithm>
#include <array>
#include <cerrno>
#include <new>
#include <utility>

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
          .file_bytes_written = bytes_written_,
          .io_engine = file_.ring() != nullptr ? "io_uring" : "threads"};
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

void FileStore::put_batch(std::span<PutRequest> puts) noexcept {
  start_batch(puts);
  finish_puts(/*wait=*/true);
}

// After std::bad_alloc, the remaining requests keep their default status, kInternalError.
void FileStore::start_batch(std::span<PutRequest> puts) noexcept {
  const bool queued = file_.can_queue(FaultOp::file_write);
  try {
    invalidate_corrupt();
    for (PutRequest& request : puts) {
      if ((queued || puts.size() > 1) && try_stage(request)) continue;
      commit();
      // A footer must not list records that are still in flight.
      finish_puts(/*wait=*/true);
      const bool has_space = queued && request.value.size <= max_value_bytes() &&
                             ensure_space(record_bytes(request.value.size, align()));
      if (!has_space || !try_stage(request))
        request.status = put(request.key, request.value, request.options);
    }
    commit();
  } catch (const std::bad_alloc&) {
    finish_puts(/*wait=*/true);  // because the unfinished puts must be the last ones
  }
}

// Adds the record to the batch. Returns false if it needs the slow path, such as eviction or a repeated key.
bool FileStore::try_stage(PutRequest& put) noexcept {
  const auto status = check_store_options(find(put.key).has_value(), put.options);
  const auto same = [&put](const Staged& other) { return other.put->key == put.key; };
  const bool batchable = status == nvme::kSuccess && put.value.size <= max_value_bytes() &&
                         fits(record_bytes(put.value.size, align())) && index_has_space() &&
                         staged_.size() < CardFile::kMaxBatchRecords && std::ranges::none_of(staged_, same);
  if (!batchable) return false;
  const auto record = make_record(RecordKind::value, put.key, put.value);
  reserve_space(record);
  staged_.push_back({record, &put});
  ++unsent_;
  return true;
}

// Starts one write of the unsent records.
void FileStore::commit() noexcept {
  if (unsent_ == 0) return;
  const auto first = staged_.size() - unsent_;
  std::vector<CardFile::RecordBuffers> pieces;
  pieces.reserve(unsent_);
  for (std::size_t i = first; i < staged_.size(); ++i) {
    const Value& value = staged_[i].put->value;
    pieces.push_back({nvme::wire_bytes(staged_[i].record.header), value.view(), has_record_layout(value)});
  }
  const auto begin = std::uint64_t{staged_[first].record.entry.unit} * kRecordAlign;
  file_.start_write(file_offset(in_use_.back(), begin), pieces);
  staged_.back().ends_write = true;
  unsent_ = 0;
}

// Requires that every staged record has been committed.
void FileStore::finish_puts(bool wait) noexcept {
  while (!staged_.empty() && (wait || file_.write_ended())) {
    if (!file_.finish_write()) return retry_individually();
    for (bool last = false; !last; staged_.pop_front()) {
      apply(staged_.front().record.entry, in_use_.back());
      staged_.front().put->status = nvme::kSuccess;
      last = staged_.front().ends_write;
    }
  }
}

// A failed write, and those after it, may be partly on disk. Abandon the rest of the segment, so that
// recovery cannot replay those records after newer ones.
void FileStore::retry_individually() noexcept {
  log_write_error(errno);
  while (file_.started_writes() > 0)
    static_cast<void>(file_.finish_write());
  const auto failed = std::exchange(staged_, {});
  active_table_.resize(active_table_.size() - failed.size());
  try {
    if (!next_segment()) log_event(Level::error, "segment_not_begun", {});
    for (const Staged& item : failed)
      item.put->status = put(item.put->key, item.put->value, item.put->options);
  } catch (const std::bad_alloc&) {
    log_write_error(ENOMEM);
  }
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
