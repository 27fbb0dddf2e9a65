// Persistent log-structured store. Verifies reads and frees one segment at a time. See file_format.hpp.
#pragma once

#include <atomic>
#include <chrono>
#include <deque>
#include <optional>
#include <span>

#include "softcard/common/log_rate_limiter.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/lender.hpp"
#include "softcard/store/log_reader.hpp"
#include "softcard/store/log_writer.hpp"
#include "softcard/store/record_index.hpp"
#include "softcard/store/segment_manager.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

// One element of a put_batch() call.
struct PutRequest {
  nvme::KvKey key;
  Value value;
  std::uint8_t options{0};
  nvme::Status status{nvme::kInternalError};  // output
};

// Reads, allocate(), find(), touch(), walk() and stats() are thread-safe. All other operations require a
// single writer. If memory for a value or a segment's table cannot be allocated, only that operation fails.
class FileStore final : public Store {
 public:
  struct QueuedGet {
    ValueCheck check{ValueCheck::full};
    Location location;
    CardFile::QueuedRead read;
  };

  // Opens the file and rebuilds the index. Throws the same exceptions as CardFile.
  explicit FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout = kDefaultShareTimeout);

  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override { return layout_.max_value_bytes; }
  [[nodiscard]] SharedBytes allocate(std::size_t bytes) const override;
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const override {
    return index_.find(key);
  }
  [[nodiscard]] Lender* lender() noexcept override { return &lender_; }
  [[nodiscard]] bool touch(const nvme::KvKey& key) override { return index_.touch(key); }
  [[nodiscard]] nvme::Status put(const nvme::KvKey& key, Value value, std::uint8_t options = 0) override;
  // Equivalent to put() for each request in order, but coalesces adjacent records into one write.
  void put_batch(std::span<PutRequest> puts) noexcept;
  // Like put_batch(), but may return with writes in flight. A request must not be moved or destroyed until it
  // has finished.
  void start_batch(std::span<PutRequest> puts) noexcept;
  // Finishes puts in the order in which they started. With `wait`, blocks until all puts have finished.
  // Otherwise finishes only the puts whose writes have completed.
  void finish_puts(bool wait) noexcept;
  // Returns the number of unfinished puts, which are always the most recently started puts.
  [[nodiscard]] std::size_t unfinished_puts() const noexcept { return staged_.size(); }

  // Starts a read on the caller's ring. When the read completes, CardFile::on_completion() returns a QueuedIo
  // that carries `tag`. If start_get() or finish_get() returns false, the caller must fall back to get().
  [[nodiscard]] bool start_get(IoRing& ring, const nvme::KvKey& key, QueuedGet& get,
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
  // A record with reserved space that is not yet written.
  struct Staged {
    LogWriter::NewRecord record;
    PutRequest* put{nullptr};
    bool ends_write{false};
  };

  [[nodiscard]] nvme::Status write_record(RecordKind kind, const nvme::KvKey& key, const Value& value);
  void on_written(const TableEntry& record) noexcept;
  void log_write_error(int error);

  [[nodiscard]] bool try_stage(PutRequest& put) noexcept;
  void commit() noexcept;
  void retry_individually() noexcept;

  [[nodiscard]] bool ensure_space(std::uint32_t value_bytes);
  [[nodiscard]] bool is_writable() const { return !file_.is_full() && !file_.is_down(); }
  [[nodiscard]] bool next_segment();
  [[nodiscard]] bool has_spares() const noexcept;
  [[nodiscard]] bool ensure_spares();
  [[nodiscard]] bool reclaim();
  [[nodiscard]] bool free_segment(std::uint32_t segment);
  void relocate(std::span<const Location> locations);

  CardFile file_;
  const Superblock layout_;
  const SyncLimits sync_limits_;
  SegmentManager segments_;
  RecordIndex index_;
  Lender lender_;
  LogReader reader_;
  LogWriter writer_;
  std::deque<Staged> staged_;  // the last records of the log, which are not in the index yet
  std::size_t unsent_{0};      // number of staged records whose write has not been started
  std::atomic<std::uint64_t> bytes_stored_{0};
  std::atomic<std::uint64_t> corrupt_{0};
  LogRateLimiter write_error_log_;
  LogRateLimiter corruption_log_;
};

}  // namespace akv::softcard
