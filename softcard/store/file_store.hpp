// Persistent log-structured store. Verifies reads and frees one segment at a time. See file_format.hpp.
#pragma once

#include <atomic>
#include <chrono>
#include <deque>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "softcard/common/log_rate_limiter.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/copy_reader.hpp"
#include "softcard/store/expiry.hpp"
#include "softcard/store/lender.hpp"
#include "softcard/store/log_reader.hpp"
#include "softcard/store/log_writer.hpp"
#include "softcard/store/record_index.hpp"
#include "softcard/store/segment_manager.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

// A put or a removal.
struct WriteRequest {
  RecordKind kind{RecordKind::value};
  nvme::KvKey key;
  Value value{};
  std::uint8_t options{0};
  // Receives the status that put() or remove() would return. Must neither throw nor use the store.
  std::function<void(nvme::Status)> done{};
};

// Reads, allocate(), find(), touch(), walk() and stats() are thread-safe. All other operations require a
// single writer. If memory for a value or a segment's table cannot be allocated, only that operation fails.
//
// Within a segment, puts, removals and the copies that free another segment are in flight together. The
// writer finishes them all before it opens the next segment.
class FileStore final : public Store {
 public:
  struct QueuedGet {
    ValueCheck check{ValueCheck::full};
    Location location;
    CardFile::QueuedRead read;
  };

  // Opens the file, rebuilds the index and erases what has expired. Throws the same exceptions as CardFile.
  explicit FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout = kDefaultShareTimeout);
  // Waits for the I/O in flight, but does not finish the requests.
  ~FileStore() override { file_.await_queue(); }

  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override { return layout_.max_value_bytes; }
  [[nodiscard]] SharedBytes allocate(std::size_t bytes) const override;
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const override {
    return index_.find(key);
  }
  [[nodiscard]] const MaxAge* max_age() const noexcept override { return max_age_.get(); }
  [[nodiscard]] Lender* lender() noexcept override { return &lender_; }
  [[nodiscard]] bool touch(const nvme::KvKey& key, EvictionPolicy::Use use) override {
    return index_.touch(key, use);
  }
  [[nodiscard]] std::vector<NamespaceUsage> usage(std::uint32_t first_id, std::size_t limit) const override {
    return index_.usage(first_id, limit);
  }
  [[nodiscard]] bool announce(const nvme::NamespaceState& state) override { return index_.announce(state); }
  [[nodiscard]] nvme::Status put(const nvme::KvKey& key, Value value, std::uint8_t options = 0) override;
  // Like put() or remove(), but usually returns before the record is written. The requests for a key take
  // effect in call order. Call poll() or drain() afterwards.
  void start(WriteRequest request) noexcept;
  // Sends the records that have been started since the last call as one write.
  void submit() noexcept;
  // Calls submit(), finishes the requests whose writes have completed, and continues to free a segment. Call
  // this again when the queue of file() has a completion, and periodically while is_reclaiming().
  void poll() noexcept;
  // Returns true while a segment is being freed.
  [[nodiscard]] bool is_reclaiming() const noexcept { return victim_.has_value(); }
  // Like poll(), but blocks until all requests, copies and stale marks have finished.
  void drain() noexcept;
  // Erases some of the values that are about to reach the maximum age, if there are any. Call this again
  // within until_expiry(), which is nullopt without a limit.
  void expire() noexcept;
  [[nodiscard]] std::optional<std::chrono::milliseconds> until_expiry() const noexcept;

  // Starts a read on the caller's queue. When the read completes, CardFile::on_completion() returns a
  // QueuedIo that carries `tag`. If start_get() or finish_get() returns false, the caller must fall back to
  // get().
  [[nodiscard]] bool start_get(DriveQueue& queue, const nvme::KvKey& key, QueuedGet& get,
                               void* tag) const noexcept;
  // Verifies a completed read. Sets `value` and returns true if the record is valid.
  [[nodiscard]] bool finish_get(const QueuedGet& get, Value& value) noexcept;
  [[nodiscard]] nvme::Status get(const nvme::KvKey& key, Value& value) override;
  [[nodiscard]] nvme::Status remove(const nvme::KvKey& key) override;
  void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const override;
  [[nodiscard]] StoreStats stats() const noexcept override;
  void flush() override;

  [[nodiscard]] const CardFile& file() const noexcept { return file_; }

  // Marks the records that failed verification in get() as stale on disk.
  void invalidate_corrupt();

 private:
  struct Attempt {
    WriteRequest request;
    unsigned failures{0};
  };
  // A record with reserved space that is not in the index yet.
  struct Staged {
    LogWriter::NewRecord record;
    Attempt attempt;
    std::optional<Location> original{};  // set if the record is a copy
  };
  // The records of one write. The write that erases the victim has none.
  using Write = std::vector<Staged>;

  // The segment that is being freed.
  struct Victim {
    std::uint32_t segment{0};
    std::vector<TableEntry> records;
    std::unique_ptr<CopyReader> copies;
    std::size_t awaited_writes{0};  // leading writes_ that must finish before the victim's next step
  };

  [[nodiscard]] nvme::Status run(WriteRequest request) noexcept;
  void try_write(Attempt attempt) noexcept;
  [[nodiscard]] std::optional<nvme::Status> status_without_write(const WriteRequest& request) const;
  [[nodiscard]] bool is_staged(const nvme::KvKey& key) const noexcept;
  void stage(Attempt attempt, const std::optional<Location>& original = {}) noexcept;
  void finish_oldest_write() noexcept;
  void on_written(const Staged& staged) noexcept;
  void on_write_failed(Write& write) noexcept;
  void retry_or_fail(Attempt attempt, int error) noexcept;
  void retry_failed() noexcept;
  [[nodiscard]] bool advance() noexcept;
  void await_all() noexcept;

  [[nodiscard]] bool ensure_key_space(const WriteRequest& request);
  [[nodiscard]] bool fits(std::uint32_t value_bytes) const noexcept;
  [[nodiscard]] bool ensure_space(std::uint32_t value_bytes);
  [[nodiscard]] bool is_writable() { return !file_.is_full() && !file_.is_down(); }
  [[nodiscard]] bool next_segment();
  [[nodiscard]] bool has_spares() const noexcept;
  [[nodiscard]] bool ensure_spares();

  [[nodiscard]] bool reclaim();
  [[nodiscard]] bool start_reclaim();
  [[nodiscard]] std::optional<std::uint32_t> choose_victim();
  [[nodiscard]] bool advance_reclaim() noexcept;
  void write_copy(CopyReader::Copy copy);
  void start_erase() noexcept;
  void on_erased(bool succeeded) noexcept;

  CardFile file_;
  const Superblock layout_;
  const SyncLimits sync_limits_;
  const std::unique_ptr<MaxAge> max_age_;  // null without a limit, like erasures_
  const std::unique_ptr<EraseSchedule> erasures_;
  SegmentManager segments_;
  RecordIndex index_;
  Lender lender_;
  LogReader reader_;
  LogWriter writer_;
  std::optional<Expiry> expiry_;
  std::deque<Write> writes_;     // started and not finished, oldest first
  Write unsent_;                 // the last records of the log, whose write has not been started
  std::size_t staged_{0};        // number of records in writes_ and unsent_
  std::deque<Attempt> retries_;  // requests whose last attempt failed
  std::optional<Victim> victim_;
  std::atomic<std::uint64_t> bytes_stored_{0};
  std::atomic<std::uint64_t> corrupt_{0};
  LogRateLimiter write_error_log_;
  LogRateLimiter corruption_log_;
};

}  // namespace akv::softcard
