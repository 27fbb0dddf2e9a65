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
#include "softcard/store/recovery.hpp"

namespace akv::softcard {
namespace {

constexpr unsigned kMaxWriteAttempts = 3;

std::unique_ptr<MaxAge> resume_max_age(const DriveSet& set, const CardFileSpec& spec) {
  if (spec.max_age.count() == 0) return nullptr;
  std::vector<ClockMark> marks;
  for (const auto& drive : set.drives) {
    if (drive->label() && drive->label()->salt == set.layout.salt) marks.push_back(drive->label()->clock);
  }
  return std::make_unique<MaxAge>(spec.max_age, marks, spec.read_clocks);
}

}  // namespace

FileStore::FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout)
    : file_(spec),
      layout_(file_.superblock()),
      sync_limits_(spec.sync_limits.value_or(plan_sync_limits(layout_, spec.direct))),
      max_age_(resume_max_age(file_.drive_set(), spec)),
      erasures_(max_age_ ? std::make_unique<EraseSchedule>(*max_age_, layout_.segments) : nullptr),
      segments_(layout_.segments, layout_.segment_bytes),
      index_(layout_, spec.max_keys == 0 ? default_max_keys(layout_.total_capacity()) : spec.max_keys,
             share_timeout, segments_, max_age_.get()),
      lender_(file_, segments_, index_),
      reader_(file_),
      writer_(file_, segments_, sync_limits_.unsynced_segments, erasures_.get()) {
  recover(file_, segments_, index_, writer_);
  if (erasures_) expiry_.emplace(file_, segments_, index_, writer_, *erasures_);
  const SegmentInfo active = segments_.active();
  bool writable = active.sequence == 0 ? writer_.rotate() : ensure_spares();
  // A gateway may still be reading a record that the previous run lent. If recovery found that record
  // damaged, the log now ends before the record. Continue in a new segment, so that appending does not
  // overwrite the record.
  if (active.sequence != 0 && segments_.is_pinned(active.index)) {
    writer_.stop_appending();
    writable = writable && next_segment() && ensure_spares();
  }
  if (!writable && !file_.is_full())
    throw std::runtime_error(std::string("cannot write the card file; ") + kDriveRemedy);
  writer_.sync();
  // After a restart, a full card has no eviction on record, although the next segment will need one.
  const bool has_only_spares = segments_.free_segments() <= sync_limits_.spare_segments;
  if (has_only_spares && !segments_.choose_victim()) index_.mark_full();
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
  stats.io_engine = file_.queue().engine();
  if (expiry_) {
    stats.oldest = erasures_->oldest();
    stats.erase_error = expiry_->error();
  }
  return stats;
}

void FileStore::flush() {
  invalidate_corrupt();
  drain();
  if (!file_.sync()) throw std::system_error(errno, std::generic_category(), "cannot sync the card file");
}

// Reads without a lock, so the record may be relocated or evicted concurrently. A failed read means
// corruption only if the index still points to the same location. Otherwise the read is retried.
nvme::Status FileStore::get(const nvme::KvKey& key, Value& value) {
  while (const auto location = index_.locate_served(key)) {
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

bool FileStore::start_get(DriveQueue& queue, const nvme::KvKey& key, QueuedGet& get,
                          void* tag) const noexcept {
  const auto location = file_.can_queue(FaultOp::file_read) ? index_.locate_served(key) : std::nullopt;
  if (!location) return false;
  get.location = *location;
  const auto& entry = location->entry;
  try {
    return file_.start_read(queue, layout_.file_offset(entry.segment, entry.offset()),
                            value_offset(entry.value_bytes, layout_.align) + entry.value_bytes, get.read,
                            tag);
  } catch (const std::bad_alloc&) {
    return false;
  }
}

bool FileStore::finish_get(const QueuedGet& get, Value& value) noexcept {
  if (get.read.io.failed) return false;
  // A slow read may have overlapped the erasure of its record.
  if (max_age_ && !max_age_->is_served(get.location.accepted)) return false;
  // Reject the read if the segment was reused meanwhile, because an intact header may then be followed by new
  // data. Only the value's checksum would reveal the overwrite, and verify() may skip the checksum.
  if (segments_.info(get.location.entry.segment).sequence != get.location.sequence) return false;
  if (reader_.verify(get.location, get.read.blocks, get.check, value) != RecordState::valid) return false;
  index_.on_read(get.location);
  return true;
}

// Waits for the marks, because a Delete of such a key finds no index entry and writes no tombstone.
void FileStore::invalidate_corrupt() {
  while (const auto location = index_.first_unreadable()) {
    writer_.mark_stale(*location);
    writer_.await_marks();
    index_.pop_unreadable();
  }
}

nvme::Status FileStore::put(const nvme::KvKey& key, Value value, std::uint8_t options) {
  return run({.key = key, .value = std::move(value), .options = options});
}

nvme::Status FileStore::remove(const nvme::KvKey& key) {
  return run({.kind = RecordKind::removed, .key = key});
}

nvme::Status FileStore::run(WriteRequest request) noexcept {
  nvme::Status result = nvme::kInternalError;
  request.done = [&result](nvme::Status status) { result = status; };
  start(std::move(request));
  drain();
  return result;
}

// A key has at most one request in flight, so the index alone decides a request's status.
void FileStore::start(WriteRequest request) noexcept {
  if (max_age_ && request.value.accepted == kUnknownTime) request.value.accepted = max_age_->now();
  while (is_staged(request.key) || !retries_.empty()) {
    if (retries_.empty()) finish_oldest_write();
    retry_failed();
  }
  try_write({std::move(request)});
}

void FileStore::poll() noexcept {
  do {
    retry_failed();
  } while (advance());
}

// A segment is expedited if one of its records lacks a stale mark, so it must leave the log before the
// records that have superseded its own.
void FileStore::expire() noexcept {
  if (!expiry_ || !expiry_->is_due()) return;
  drain();
  try {
    while (segments_.has_expedited() && reclaim()) {
    }
  } catch (const std::bad_alloc&) {
    return;
  }
  expiry_->run();
}

std::optional<std::chrono::milliseconds> FileStore::until_expiry() const noexcept {
  return expiry_ ? std::optional(expiry_->until_next_check()) : std::nullopt;
}

void FileStore::drain() noexcept {
  do {
    retry_failed();
    await_all();
  } while (!retries_.empty());
  writer_.await_marks();
}

void FileStore::try_write(Attempt attempt) noexcept {
  const WriteRequest& request = attempt.request;
  try {
    invalidate_corrupt();
    if (const auto status = status_without_write(request)) return request.done(*status);
    errno = 0;
    if (ensure_key_space(request) && ensure_space(request.value.size)) return stage(std::move(attempt));
    retry_or_fail(std::move(attempt), errno);
  } catch (const std::bad_alloc&) {
    request.done(nvme::kInternalError);
  }
}

// Returns nullopt if the request needs a record.
std::optional<nvme::Status> FileStore::status_without_write(const WriteRequest& request) const {
  if (request.kind == RecordKind::removed)
    return index_.locate(request.key) ? std::nullopt : std::optional(nvme::kKvKeyDoesNotExist);
  if (request.value.size > max_value_bytes()) return nvme::kCapacityExceeded;
  const auto status = check_store_options(contains(request.key), request.options);
  if (status != nvme::kSuccess) return status;
  if (index_.exceeds_share(request.value)) return nvme::kKvInvalidValueSize;
  // A full volume may accept the write and then lose it, so storing would replace values that can be read.
  return file_.is_full() ? std::optional(nvme::kCapacityExceeded) : std::nullopt;
}

bool FileStore::is_staged(const nvme::KvKey& key) const noexcept {
  const auto has_key = [&key](const Write& write) {
    return std::ranges::any_of(write,
                               [&key](const Staged& other) { return other.attempt.request.key == key; });
  };
  return has_key(unsent_) || std::ranges::any_of(writes_, has_key);
}

// Reserves space for a record, which the next submit() writes. Requires that the record fits.
void FileStore::stage(Attempt attempt, const std::optional<Location>& original) noexcept {
  while (staged_ >= CardFile::kMaxBatchRecords)
    finish_oldest_write();
  const WriteRequest& request = attempt.request;
  const auto record = writer_.reserve(request.kind, request.key, request.value);
  unsent_.push_back({record, std::move(attempt), original});
  ++staged_;
}

void FileStore::submit() noexcept {
  if (unsent_.empty()) return;
  std::vector<CardFile::RecordBuffers> pieces;
  pieces.reserve(unsent_.size());
  for (const Staged& staged : unsent_) {
    const Value& value = staged.attempt.request.value;
    pieces.push_back({nvme::wire_bytes(staged.record.header), value.view(), has_record_layout(value)});
  }
  const auto begin = unsent_.front().record.entry.offset();
  file_.start_write(layout_.file_offset(segments_.active().index, begin), pieces);
  writes_.push_back(std::exchange(unsent_, {}));
}

// Blocks until the oldest write has completed.
void FileStore::finish_oldest_write() noexcept {
  submit();
  const bool succeeded = file_.finish_write();
  Write write = std::move(writes_.front());
  writes_.pop_front();
  staged_ -= write.size();
  if (victim_ && victim_->awaited_writes > 0) --victim_->awaited_writes;
  if (write.empty()) return on_erased(succeeded);
  if (!succeeded) return on_write_failed(write);
  for (const Staged& staged : write)
    on_written(staged);
}

void FileStore::on_written(const Staged& staged) noexcept {
  const TableEntry& record = staged.record.entry;
  if (staged.original) return index_.relocate(*staged.original, record);
  bytes_stored_ += record.value_bytes;
  const auto superseded = index_.insert(record);
  if (superseded) writer_.mark_stale(*superseded);
  const bool was_present = superseded && superseded->entry.live();
  const bool removed_nothing = record.kind == RecordKind::removed && !was_present;
  staged.attempt.request.done(removed_nothing ? nvme::kKvKeyDoesNotExist : nvme::kSuccess);
}

// Leaves a gap in the log. The records may have reached the drive although the index will not know them, so
// they are marked stale. A failed copy is not retried, because no space is reserved for a second attempt.
void FileStore::on_write_failed(Write& write) noexcept {
  const int error = errno;
  for (const Staged& staged : write)
    writer_.abandon(staged.record.entry);
  writer_.await_marks();
  for (Staged& staged : write) {
    if (!staged.original) retry_or_fail(std::move(staged.attempt), error);
  }
}

void FileStore::retry_or_fail(Attempt attempt, int error) noexcept {
  if (const auto occurrences = write_error_log_.count(); occurrences != 0) {
    log_event(Level::error, "file_write_failed",
              {{"segment", segments_.active().index}, {"errno", error}, {"times", occurrences}});
  }
  if (is_out_of_space(error) || file_.is_full()) return attempt.request.done(nvme::kCapacityExceeded);
  if (++attempt.failures == kMaxWriteAttempts) return attempt.request.done(nvme::kInternalError);
  retries_.push_back(std::move(attempt));
}

// Each retry gets a write of its own, so that a value that cannot be written does not fail its neighbours.
void FileStore::retry_failed() noexcept {
  while (!retries_.empty()) {
    Attempt attempt = std::move(retries_.front());
    retries_.pop_front();
    submit();
    try_write(std::move(attempt));
    submit();
  }
}

// Takes one step that needs no waiting. Returns false if there is none.
bool FileStore::advance() noexcept {
  submit();
  file_.poll_queue();
  if (victim_ && advance_reclaim()) return true;
  if (!writes_.empty() && file_.write_ended()) {
    finish_oldest_write();
    return true;
  }
  // The victim's erasure should share the next sync.
  if (!victim_) writer_.sync_if_due();
  return false;
}

// Blocks until no write is in flight and no segment is being freed. Failed requests stay in retries_.
void FileStore::await_all() noexcept {
  while (true) {
    if (advance()) continue;
    if (!writes_.empty()) {
      finish_oldest_write();
    } else if (victim_) {
      victim_->copies->wait();
    } else {
      return;
    }
  }
}

// Frees entries of the index if necessary. With small values, it reaches max_keys before the file is full.
bool FileStore::ensure_key_space(const WriteRequest& request) {
  if (index_.has_space(staged_ + 1) || request.kind == RecordKind::removed || contains(request.key))
    return true;
  await_all();
  while (!index_.has_space(1)) {
    if (!reclaim()) return false;
  }
  return true;
}

// Returns true if a value fits into the active segment and leaves space for the victim's remaining copies.
bool FileStore::fits(std::uint32_t value_bytes) const noexcept {
  const auto bytes = record_bytes(value_bytes, layout_.align);
  if (!victim_) return writer_.fits(bytes, 1);
  return writer_.fits(bytes + victim_->copies->remaining_bytes(), 1 + victim_->copies->remaining_records());
}

// Opens new segments until the value fits. One may not be enough, because the live records of reclaimed
// segments are copied into it. Returns false on an I/O error.
bool FileStore::ensure_space(std::uint32_t value_bytes) {
  while (!fits(value_bytes)) {
    await_all();
    if (!fits(value_bytes) && !next_segment()) return false;
  }
  return true;
}

// Opens a new segment, and starts to free a segment that replaces it. Returns false on an I/O error or while
// a drive is down or full. If it continued then, each failed put would consume a segment, and the card would
// eventually evict all of its values.
bool FileStore::next_segment() {
  if (!is_writable() || !ensure_spares() || !writer_.rotate()) return false;
  if (has_spares()) return true;
  if (!start_reclaim()) return false;
  // New values must not fill the active segment if it may also have to take the copies of a second victim.
  const bool next_is_certain = segments_.free_segments() > 0 || !segments_.is_pinned(victim_->segment);
  return next_is_certain || ensure_spares();
}

// Returns true if enough segments are free. One is required, so that reclaim() can copy live records into it.
// The others let several erasures share a sync. A reclaimed segment does not count as free while a gateway
// may be reading it, so one must do if the gateways of an earlier run have pinned most segments.
bool FileStore::has_spares() const noexcept {
  const bool mostly_pinned = segments_.pinned_segments() > layout_.segments / 2;
  return segments_.free_segments() >= (mostly_pinned ? 1 : sync_limits_.spare_segments);
}

bool FileStore::ensure_spares() {
  if (victim_) await_all();
  while (!has_spares()) {
    if (!reclaim()) return false;
  }
  return true;
}

// Frees one segment, and waits until it is erased. Returns false on an I/O error.
bool FileStore::reclaim() {
  const auto erasures = segments_.erasures();
  if (!start_reclaim()) return false;
  await_all();
  return segments_.erasures() > erasures;
}

// Chooses a victim, and starts to read its live records. Requires that nothing is in flight. Returns false on
// an I/O error.
bool FileStore::start_reclaim() {
  const auto segment = is_writable() ? choose_victim() : std::nullopt;
  if (!segment) return false;
  // Make this segment the next to be reclaimed, in case this attempt is aborted. The originals of copied
  // records are not marked stale, so they must leave the log before their copies do.
  segments_.expedite(*segment);
  auto records = reader_.list_records(segments_.info(*segment));
  std::vector<Location> live;
  for (const TableEntry& record : records) {
    const auto location = index_.locate_served(record.kv_key());
    if (location && location->entry.same_location(IndexEntry::of(record, *segment)))
      live.push_back(*location);
  }
  auto copies = std::make_unique<CopyReader>(file_, std::move(live));
  victim_ = {.segment = *segment, .records = std::move(records), .copies = std::move(copies)};
  return advance_reclaim() && victim_.has_value();
}

// Evicts values until some segment has few enough live records to copy. Returns that segment, after closing
// and syncing it if necessary, or nullopt on an I/O error.
std::optional<std::uint32_t> FileStore::choose_victim() {
  while (true) {
    const auto segment = segments_.choose_victim();
    if (!segment) {
      index_.evict();
    } else if (writer_.is_synced(*segment)) {
      return segment;
    } else {
      if (*segment == segments_.active().index && !writer_.rotate()) return std::nullopt;
      // Choose again after the sync, because a mark that fails during the sync expedites another segment.
      if (!writer_.sync()) return std::nullopt;
    }
  }
}

// Takes the next step in freeing the victim: reads a round of live records, writes their copies, or erases
// the victim after the last round. Returns false if the step must wait. Without memory, abandons the victim.
bool FileStore::advance_reclaim() noexcept try {
  if (victim_->awaited_writes > 0) return false;
  CopyReader& reader = *victim_->copies;
  if (reader.is_reading()) {
    auto copies = reader.try_finish_round();
    if (!copies) return false;
    for (CopyReader::Copy& copy : *copies)
      write_copy(std::move(copy));
    // The older writes are awaited too, because they may replace values that were therefore not copied.
    submit();
    victim_->awaited_writes = writes_.size();
  } else if (reader.remaining_records() > 0) {
    reader.start_round();
  } else {
    start_erase();
  }
  return true;
} catch (const std::bad_alloc&) {
  victim_.reset();
  return true;
}

// Skips the copy if its key has been overwritten, deleted or dropped since the read began, because the copy
// would supersede the newer record in the log. Also skips the copy if the log has no space for it.
void FileStore::write_copy(CopyReader::Copy copy) {
  const nvme::KvKey& key = copy.original.entry.key;
  const auto current = index_.locate_served(key);
  const bool is_current = current && current->entry.same_location(copy.original.entry);
  if (!is_current || is_staged(key)) return;
  if (!writer_.fits(record_bytes(copy.value.size, layout_.align), 1)) {
    while (staged_ > 0)
      finish_oldest_write();
    if (!writer_.rotate()) return;
  }
  stage({{.key = key, .value = std::move(copy.value)}}, copy.original);
  submit();
}

// Records that could not be copied are evicted with the victim, unless a drive is down or full.
void FileStore::start_erase() noexcept {
  submit();
  if (!is_writable()) return victim_.reset();
  writer_.start_erase(victim_->segment);
  writes_.emplace_back();
  victim_->awaited_writes = writes_.size();
}

// The victim's evicted records stay in the index until now, so that a Delete of their keys writes a
// tombstone.
void FileStore::on_erased(bool succeeded) noexcept {
  if (succeeded) {
    index_.drop_segment(victim_->segment, victim_->records);
    segments_.release(victim_->segment);
  }
  victim_.reset();
}

}  // namespace akv::softcard
