// FileStore's batched puts: adjacent records share one write, and several writes are in flight.
#include <algorithm>
#include <cerrno>
#include <new>
#include <utility>

#include "base/events.hpp"
#include "softcard/store/file_store.hpp"

namespace akv::softcard {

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
      bytes_stored_ += staged_.front().put->value.size;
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

}  // namespace akv::softcard
