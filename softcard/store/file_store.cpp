#include "softcard/store/file_store.hpp"

#include <algorithm>
#include <cerrno>
#include <new>
#include <stdexcept>
#include <string>
#include <system_error>
#include <utility>
#include <vector>

#include "base/events.hpp"
#include "softcard/common/parallel_for.hpp"
#include "softcard/store/recovery.hpp"

namespace akv::softcard {

FileStore::FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout)
    : file_(spec),
      layout_(file_.superblock()),
      sync_limits_(spec.sync_limits.value_or(plan_sync_limits(layout_, spec.direct))),
      segments_(layout_.segments, layout_.segment_bytes),
      index_(layout_, spec.max_keys == 0 ? default_max_keys(layout_.total_capacity()) : spec.max_keys,
             share_timeout, segments_),
      lender_(file_, segments_, index_),
      reader_(file_),
      writer_(file_, segments_, sync_limits_.unsynced_segments) {
  recover(file_, segments_, index_, writer_);
  const SegmentInfo active = segments_.active();
  bool writable = active.sequence == 0 ? writer_.rotate() : ensure_spares();
  // A gateway may still be reading a record that the previous run lent. If recovery found that record
  // damaged, the log now ends before the record. Continue in a new segment, so that appending does not
  // overwrite the record.
  if (active.sequence != 0 && segments_.is_pinned(active.index)) {
    writer_.stop_appending();
    writable = writable && next_segment();
  }
  if (!writable && !file_.is_full())
    throw std::runtime_error(std::string("cannot write the card file; ") + kDriveRemedy);
  writer_.sync();
}

// Alignment wastes up to 8 KiB per buffer, so a small value gets an unaligned buffer and is copied when it is
// written.
SharedBytes FileStore::allocate(std::size_t bytes) const {
  if (layout_.align != kDirectAlign || bytes < 8 * kDirectAlign) return allocate_bytes(bytes);
  const auto offset = value_offset(bytes, kDirectAlign);
  const auto record = allocate_aligned(offset + bytes);
  return {record, record.get() + offset};
}

void FileStore::walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const {
  index_.walk(start, visit);
}

StoreStats FileStore::stats() const noexcept {
  StoreStats stats = index_.stats();
  stats.corrupt = corrupt_;
  stats.bytes_stored = bytes_stored_;
  stats.file_bytes_written = file_.bytes_written();
  stats.disk_bytes = file_.disk_bytes();
  stats.pinned_segments = segments_.pinned_segments();
  stats.io_engine = file_.ring() != nullptr ? "io_uring" : "threads";
  return stats;
}

void FileStore::flush() {
  invalidate_corrupt();
  if (!file_.sync()) throw std::system_error(errno, std::generic_category(), "cannot sync the card file");
}

// Reads without a lock, so the record may be relocated or evicted concurrently. A failed read means
// corruption only if the index still points to the same location. Otherwise the read is retried.
nvme::Status FileStore::get(const nvme::KvKey& key, Value& value) {
  while (const auto location = index_.locate(key)) {
    if (!location->entry.live()) break;
    const RecordState state = reader_.read_value(*location, value);
    if (state == RecordState::valid) {
      index_.on_read(*location);
      return nvme::kSuccess;
    }
    // If a whole drive is unreadable, keep the record, which may be intact when the drive recovers.
    if (!file_.is_readable()) return nvme::kInternalError;
    if (!index_.drop_unreadable(*location)) continue;
    // A stale record is not corrupt. Recovery indexed it because its table entry had lost the stale mark.
    if (state == RecordState::stale) break;
    ++corrupt_;
    if (const auto occurrences = corruption_log_.count(); occurrences != 0) {
      log_event(Level::error, "record_corrupt",
                {{"segment", location->entry.segment},
                 {"offset", location->entry.offset()},
                 {"times", occurrences}});
    }
    return nvme::kKvUnrecoveredError;
  }
  return nvme::kKvKeyDoesNotExist;
}

bool FileStore::start_get(IoRing& ring, const nvme::KvKey& key, QueuedGet& get, void* tag) const noexcept {
  const auto location = file_.can_queue(FaultOp::file_read) ? index_.locate(key) : std::nullopt;
  if (!location || !location->entry.live()) return false;
  get.location = *location;
  const auto& entry = location->entry;
  try {
    return file_.start_read(ring, layout_.file_offset(entry.segment, entry.offset()),
                            value_offset(entry.value_bytes, layout_.align) + entry.value_bytes, get.read,
                            tag);
  } catch (const std::bad_alloc&) {
    return false;
  }
}

bool FileStore::finish_get(const QueuedGet& get, Value& value) noexcept {
  if (get.read.io.failed) return false;
  // Reject the read if the segment was reused meanwhile, because an intact header may then be followed by new
  // data. Only the value's checksum would reveal the overwrite, and verify() may skip the checksum.
  if (segments_.info(get.location.entry.segment).sequence != get.location.sequence) return false;
  if (reader_.verify(get.location, get.read.blocks, get.check, value) != RecordState::valid) return false;
  index_.on_read(get.location);
  return true;
}

// Dequeues each record only after marking it, so that the record stays queued if std::bad_alloc is thrown.
void FileStore::invalidate_corrupt() {
  while (const auto location = index_.first_unreadable()) {
    writer_.mark_stale(*location);
    index_.pop_unreadable();
  }
}

nvme::Status FileStore::put(const nvme::KvKey& key, Value value, std::uint8_t options) {
  finish_puts(/*wait=*/true);
  invalidate_corrupt();
  if (value.size > max_value_bytes()) return nvme::kCapacityExceeded;
  const bool exists = contains(key);
  const auto status = check_store_options(exists, options);
  if (status != nvme::kSuccess) return status;
  // A full volume may accept the write and then lose it, so storing would replace values that can be read.
  if (file_.is_full()) return nvme::kCapacityExceeded;
  // Free entries of the index if necessary. With small values, it reaches max_keys before the file is full.
  while (!exists && !index_.has_space(1)) {
    if (!reclaim()) return file_.is_full() ? nvme::kCapacityExceeded : nvme::kInternalError;
  }
  return write_record(RecordKind::value, key, value);
}

nvme::Status FileStore::remove(const nvme::KvKey& key) {
  finish_puts(/*wait=*/true);
  invalidate_corrupt();
  const auto location = index_.locate(key);
  if (!location) return nvme::kKvKeyDoesNotExist;
  const auto status = write_record(RecordKind::removed, key, {});
  return status == nvme::kSuccess && !location->entry.live() ? nvme::kKvKeyDoesNotExist : status;
}

// Appends a record to the log and indexes it. After a write error, retries once in a new segment.
nvme::Status FileStore::write_record(RecordKind kind, const nvme::KvKey& key, const Value& value) {
  for (int tries = 0; tries < 2; ++tries) {
    errno = 0;
    if (const auto record = ensure_space(value.size) ? writer_.append(kind, key, value) : std::nullopt) {
      on_written(*record);
      return nvme::kSuccess;
    }
    const int error = errno;
    log_write_error(error);
    if (is_out_of_space(error) || file_.is_full()) return nvme::kCapacityExceeded;
    if (tries == 0 && !next_segment()) break;
  }
  return file_.is_full() ? nvme::kCapacityExceeded : nvme::kInternalError;
}

void FileStore::on_written(const TableEntry& record) noexcept {
  bytes_stored_ += record.value_bytes;
  if (const auto superseded = index_.insert(record)) writer_.mark_stale(*superseded);
}

void FileStore::log_write_error(int error) {
  if (const auto occurrences = write_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "file_write_failed",
              {{"segment", segments_.active().index}, {"errno", error}, {"times", occurrences}});
  }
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
      // Finish the earlier puts first. ensure_space() may seal the segment, whose footer must not list
      // records that are still being written.
      finish_puts(/*wait=*/true);
      const bool has_space =
          queued && request.value.size <= max_value_bytes() && ensure_space(request.value.size);
      if (!has_space || !try_stage(request))
        request.status = put(request.key, request.value, request.options);
    }
    commit();
  } catch (const std::bad_alloc&) {
    // The remaining requests have finished, with an error. Finish the earlier puts too, because callers of
    // unfinished_puts() rely on puts finishing in order.
    finish_puts(/*wait=*/true);
  }
}

// Reserves space for the put's record, which the next commit() writes. Returns false if the put cannot be
// batched, for example because it requires eviction or its key is already in staged_.
bool FileStore::try_stage(PutRequest& put) noexcept {
  const auto status = check_store_options(contains(put.key), put.options);
  const auto same = [&put](const Staged& other) { return other.put->key == put.key; };
  const bool batchable = status == nvme::kSuccess && !file_.is_full() &&
                         put.value.size <= max_value_bytes() && writer_.fits(put.value.size) &&
                         index_.has_space(staged_.size() + 1) &&
                         staged_.size() < CardFile::kMaxBatchRecords && std::ranges::none_of(staged_, same);
  if (!batchable) return false;
  staged_.push_back({writer_.reserve(put.key, put.value), &put});
  ++unsent_;
  return true;
}

// Starts a single write for all staged records that have not been submitted yet.
void FileStore::commit() noexcept {
  if (unsent_ == 0) return;
  const auto first = staged_.size() - unsent_;
  std::vector<CardFile::RecordBuffers> pieces;
  pieces.reserve(unsent_);
  for (std::size_t i = first; i < staged_.size(); ++i) {
    const Value& value = staged_[i].put->value;
    pieces.push_back({nvme::wire_bytes(staged_[i].record.header), value.view(), has_record_layout(value)});
  }
  const auto begin = staged_[first].record.entry.offset();
  file_.start_write(layout_.file_offset(segments_.active().index, begin), pieces);
  staged_.back().ends_write = true;
  unsent_ = 0;
}

// Requires that commit() has started the write of every record in staged_.
void FileStore::finish_puts(bool wait) noexcept {
  while (!staged_.empty() && (wait || file_.write_ended())) {
    if (!file_.finish_write()) return retry_individually();
    for (bool last = false; !last; staged_.pop_front()) {
      on_written(staged_.front().record.entry);
      staged_.front().put->status = nvme::kSuccess;
      last = staged_.front().ends_write;
    }
  }
}

// Retries the puts of a failed write and all later staged puts, one at a time, in the next segment.
void FileStore::retry_individually() noexcept {
  log_write_error(errno);
  while (file_.started_writes() > 0)
    static_cast<void>(file_.finish_write());
  const auto failed = std::exchange(staged_, {});
  writer_.abandon_from(failed.front().record.entry);
  try {
    for (const Staged& item : failed)
      item.put->status = put(item.put->key, item.put->value, item.put->options);
  } catch (const std::bad_alloc&) {
    log_write_error(ENOMEM);
  }
}

// Opens new segments until the value fits. One may not be enough, because the live records of reclaimed
// segments are copied into it. Returns false on an I/O error.
bool FileStore::ensure_space(std::uint32_t value_bytes) {
  while (!writer_.fits(value_bytes)) {
    if (!next_segment()) return false;
  }
  writer_.sync_if_due();
  return true;
}

// Opens a new segment, and frees old segments as needed. Returns false on an I/O error or while a drive is
// down or full. If it continued then, each failed put would consume a segment, and the card would
// eventually evict all of its values.
bool FileStore::next_segment() {
  return is_writable() && ensure_spares() && writer_.rotate() && ensure_spares();
}

// Returns true if enough segments are free. One is required, so that reclaim() can copy live records into it.
// The others let several erasures share a sync. A reclaimed segment does not count as free while a gateway
// may be reading it, so one must do if the gateways of an earlier run have pinned most segments.
bool FileStore::has_spares() const noexcept {
  const bool mostly_pinned = segments_.pinned_segments() > layout_.segments / 2;
  return segments_.free_segments() >= (mostly_pinned ? 1 : sync_limits_.spare_segments);
}

bool FileStore::ensure_spares() {
  while (!has_spares()) {
    if (!reclaim()) return false;
  }
  return true;
}

// Evicts values until some segment has few enough live records to copy, and frees that segment. Returns false
// on an I/O error.
bool FileStore::reclaim() {
  if (!is_writable()) return false;
  auto victim = segments_.choose_victim();
  while (!victim) {
    index_.evict();
    victim = segments_.choose_victim();
  }
  if (*victim == segments_.active().index && !writer_.rotate()) return false;
  return free_segment(*victim);
}

// Copies the segment's live records to the end of the log, and erases the segment. Records that cannot be
// copied are evicted, unless a drive is down or full. Returns false on an I/O error.
bool FileStore::free_segment(std::uint32_t segment) {
  // Make this segment the next to be reclaimed, in case an exception aborts this attempt. The originals of
  // copied records are not marked stale, so they must leave the log before their copies do.
  segments_.expedite(segment);
  const auto records = reader_.list_records(segments_.info(segment));
  std::vector<Location> live;
  for (const TableEntry& record : records) {
    const auto location = index_.locate(record.kv_key());
    if (location && location->entry.live() && location->entry.same_location(IndexEntry::of(record, segment)))
      live.push_back(*location);
  }
  for (std::size_t first = 0; first < live.size(); first += layout_.drives)
    relocate(std::span(live).subspan(first, std::min<std::size_t>(layout_.drives, live.size() - first)));
  if (!is_writable()) return false;
  index_.drop_segment(segment, records);
  return writer_.erase(segment);
}

// Reads the records concurrently, and copies them to the end of the log. Skips a record after an I/O error,
// or if the log has no space for it.
void FileStore::relocate(std::span<const Location> locations) {
  std::vector<std::optional<Value>> values(locations.size());
  parallel_for(locations.size(), locations.size(), [&](std::size_t index) {
    if (Value value; reader_.read_value(locations[index], value) == RecordState::valid) values[index] = value;
  });
  for (std::size_t index = 0; index < locations.size(); ++index) {
    const auto& value = values[index];
    if (!value || (!writer_.fits(value->size) && !writer_.rotate())) continue;
    if (const auto copy = writer_.append(RecordKind::value, locations[index].entry.key, *value))
      index_.relocate(locations[index], *copy);
  }
}

}  // namespace akv::softcard
