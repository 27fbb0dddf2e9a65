// Persistent log-structured store. Verifies every read and frees one segment at a time. See file_format.hpp.
#pragma once

#include <atomic>
#include <bit>
#include <chrono>
#include <deque>
#include <mutex>
#include <optional>
#include <vector>

#include "softcard/store/card_file.hpp"
#include "softcard/store/eviction_policy.hpp"
#include "softcard/store/key_index.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

// Limits logging to the 1st, 2nd, 4th, 8th, ... occurrence of an error. Thread-safe.
class LogRateLimiter {
 public:
  // Counts an occurrence. Returns the total if it should be logged, or else 0.
  [[nodiscard]] std::uint64_t count() noexcept {
    const std::uint64_t occurrences = occurrences_.fetch_add(1, std::memory_order_relaxed) + 1;
    return std::has_single_bit(occurrences) ? occurrences : 0;
  }

 private:
  std::atomic<std::uint64_t> occurrences_{0};
};

// One element of a put_batch() call.
struct PutRequest {
  nvme::KvKey key;
  Value value;
  std::uint8_t options{0};
  nvme::Status status{nvme::kInternalError};  // output
};

// Reads, allocate(), find(), touch(), walk() and stats() are thread-safe. All other operations require a
// single writer.
//
// A lack of memory for a value or a segment's table fails that operation. A lack of memory for indexing a
// written record ends the process instead, because only recovery can make the index match the log again.
class FileStore final : public Store {
 public:
  // A record's position. The sequence number detects reuse of the segment.
  struct Location {
    IndexEntry entry;
    std::uint64_t sequence{0};
  };
  struct QueuedGet {
    Location location;
    CardFile::QueuedRead read;
  };

  // Opens the file and rebuilds the index. Throws the same exceptions as CardFile.
  explicit FileStore(const CardFileSpec& spec, std::chrono::seconds share_timeout = kDefaultShareTimeout);

  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override;
  [[nodiscard]] SharedBytes allocate(std::size_t bytes) const override;
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const override;
  [[nodiscard]] bool touch(const nvme::KvKey& key) override;
  [[nodiscard]] nvme::Status put(const nvme::KvKey& key, Value value, std::uint8_t options = 0) override;
  // Equivalent to put() for each request in order, but coalesces adjacent records into one write.
  void put_batch(std::span<PutRequest> puts) noexcept;
  // Like put_batch(), but may leave writes in flight. Each request must stay in place while it is unfinished.
  void start_batch(std::span<PutRequest> puts) noexcept;
  // Finishes puts in the order of their start: all of them with `wait`, or else those already written.
  void finish_puts(bool wait) noexcept;
  // The unfinished puts are always the ones started last.
  [[nodiscard]] std::size_t unfinished_puts() const noexcept { return staged_.size(); }

  // Starts a read on the caller's ring, which completes it with `tag`. If this or finish_get() returns false,
  // get() must decide the outcome.
  [[nodiscard]] bool start_get(IoRing& ring, const nvme::KvKey& key, QueuedGet& get,
                               void* tag) const noexcept;
  // Takes the ring's result and verifies the value.
  [[nodiscard]] bool finish_get(const QueuedGet& get, int result, Value& value) noexcept;
  [[nodiscard]] nvme::Status get(const nvme::KvKey& key, Value& value) override;
  [[nodiscard]] nvme::Status remove(const nvme::KvKey& key) override;
  void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const override;
  [[nodiscard]] StoreStats stats() const noexcept override;
  void flush() override;

  // Returns the total bytes read from the file, including recovery.
  [[nodiscard]] std::uint64_t bytes_read() const noexcept { return file_.bytes_read(); }

  [[nodiscard]] const CardFile& file() const noexcept { return file_; }

  // Marks the records that failed verification in get() as stale on disk.
  void invalidate_corrupt();

 private:
  struct Segment {
    std::uint64_t sequence{0};    // 0: free
    std::uint64_t used{0};        // append offset
    std::uint32_t last_crc{0};    // CRC of the last header written
    std::uint32_t records{0};     // table entries, once sealed
    std::uint32_t entries{0};     // index entries that point here, including evicted ones
    std::uint64_t live_bytes{0};  // record_bytes() of the live entries
    bool sealed{false};
    bool has_unmarked{false};  // holds a superseded record that is not marked stale
  };
  struct DecodedRecord {
    RecordHeader record;  // kStaleMask is removed from its CRC
    bool stale{false};
  };
  struct RecoveredSegment {
    SegmentHeader header;
    std::uint32_t index{0};
    Segment state{};                                 // according to the header and the trailer
    std::optional<std::vector<TableEntry>> table{};  // without its stale entries
  };
  struct Round;
  struct NewRecord {
    RecordHeader header;
    TableEntry entry;
  };
  // A record with reserved space that is not yet written.
  struct Staged {
    NewRecord record;
    PutRequest* put{nullptr};
    bool ends_write{false};
  };

  // Layout.
  [[nodiscard]] std::uint64_t align() const noexcept { return file_.superblock().align; }
  [[nodiscard]] std::uint64_t segment_bytes() const noexcept { return file_.superblock().segment_bytes; }
  [[nodiscard]] std::uint64_t salt() const noexcept { return file_.superblock().salt; }
  [[nodiscard]] std::uint64_t file_offset(std::uint32_t segment, std::uint64_t offset) const noexcept {
    return file_.segment_offset(segment) + offset;
  }
  [[nodiscard]] std::uint64_t table_offset(std::uint32_t records) const noexcept {
    return segment_bytes() - footer_bytes(records, align());
  }

  // Recovery (file_recovery.cpp).
  void recover();
  [[nodiscard]] std::vector<RecoveredSegment> find_segments();
  [[nodiscard]] std::optional<RecoveredSegment> read_segment(std::uint32_t index) const;
  [[nodiscard]] Round load_round(std::span<RecoveredSegment> remaining) const;
  [[nodiscard]] bool replay_in_bulk(const Round& round);
  void adopt(const RecoveredSegment& segment);
  void replay_segment(const RecoveredSegment& segment, const RecoveredSegment* next);
  void replay_records(std::uint32_t segment, std::uint64_t end, bool newest);
  void replay_record(const DecodedRecord& found, std::uint32_t segment, std::uint64_t offset, bool newest);
  [[nodiscard]] std::optional<std::uint64_t> find_record(std::uint32_t segment, std::uint64_t from,
                                                         std::uint64_t end) const;
  [[nodiscard]] bool value_verifies(const RecordHeader& record, std::uint32_t segment,
                                    std::uint64_t offset) const;

  // Reads (file_read.cpp).
  [[nodiscard]] std::optional<DecodedRecord> decode(std::span<const std::byte> raw, std::uint64_t sequence,
                                                    std::uint64_t offset) const;
  [[nodiscard]] std::optional<DecodedRecord> read_record(std::uint32_t segment, std::uint64_t sequence,
                                                         std::uint64_t offset) const;
  [[nodiscard]] std::optional<DecodedRecord> read_and_verify(const Location& location, Value& value) const;
  [[nodiscard]] std::optional<DecodedRecord> verify(const Location& location, const SharedBytes& blocks,
                                                    Value& value) const;
  [[nodiscard]] bool read_value(const Location& location, Value& value) const;
  [[nodiscard]] std::optional<std::vector<TableEntry>> read_table(std::uint32_t segment,
                                                                  const Segment& state) const;
  [[nodiscard]] std::vector<TableEntry> list_records(std::uint32_t segment) const;
  [[nodiscard]] std::optional<Location> locate(const nvme::KvKey& key) const;
  [[nodiscard]] IndexEntry* entry_at(const Location& location) noexcept;

  // Batched writes (file_batch.cpp).
  [[nodiscard]] bool try_stage(PutRequest& put) noexcept;
  void commit() noexcept;
  void retry_individually() noexcept;

  // Writes.
  void log_write_error(int error);
  [[nodiscard]] NewRecord make_record(RecordKind kind, const nvme::KvKey& key, const Value& value) const;
  void reserve_space(const NewRecord& record) noexcept;
  [[nodiscard]] nvme::Status write_record(RecordKind kind, const nvme::KvKey& key, const Value& value);
  [[nodiscard]] std::optional<TableEntry> append(RecordKind kind, const nvme::KvKey& key, const Value& value);
  void apply(const TableEntry& record, std::uint32_t segment) noexcept;
  [[nodiscard]] bool fits(std::uint64_t bytes) const noexcept;
  [[nodiscard]] bool ensure_space(std::uint64_t bytes);
  [[nodiscard]] bool index_has_space() const;
  [[nodiscard]] bool ensure_index_space();
  [[nodiscard]] bool next_segment();
  [[nodiscard]] bool rotate();
  void seal_active();
  [[nodiscard]] bool open_segment(std::uint32_t segment);
  [[nodiscard]] std::optional<Location> first_unreadable() const;
  void mark_stale(const Location& location);
  [[nodiscard]] bool mark_in_table(const Location& location);
  [[nodiscard]] EvictionPolicy::Handle admit(const TableEntry& record, std::uint32_t segment) noexcept;
  void retire(IndexEntry& entry) noexcept;
  void erase_entry(IndexEntry& entry) noexcept;

  // Garbage collection (file_reclaim.cpp).
  [[nodiscard]] bool reclaim();
  [[nodiscard]] bool reclaimable(std::uint32_t segment) const noexcept;
  [[nodiscard]] std::uint32_t evict_for_segment();
  [[nodiscard]] bool free_segment(std::uint32_t segment, bool keep_live);
  [[nodiscard]] bool relocate(const Location& location);
  void purge(std::uint32_t segment);
  void drop(const nvme::KvKey& key) noexcept;

  CardFile file_;
  const std::uint64_t max_keys_;
  std::deque<std::uint32_t> in_use_;      // oldest first; the last is the active segment
  std::deque<std::uint32_t> free_;        // one is kept for reclaim() to copy into
  std::vector<TableEntry> active_table_;  // footer table of the active segment
  std::deque<Staged> staged_;             // the tail of active_table_ that is not in the index yet
  std::size_t unsent_{0};                 // staged records that belong to no write yet
  std::uint64_t last_sequence_{0};
  std::uint64_t gaps_{0};  // unreadable ranges skipped by recovery
  std::atomic<std::uint64_t> bytes_stored_{0};
  std::atomic<std::uint64_t> bytes_written_{0};

  LogRateLimiter write_error_log_;
  LogRateLimiter seal_error_log_;
  LogRateLimiter mark_error_log_;
  LogRateLimiter corruption_log_;

  mutable std::mutex mutex_;  // guards the members below
  std::vector<Segment> segments_;
  KeyIndex index_;
  EvictionPolicy policy_;
  std::deque<Location> unreadable_;
  std::uint64_t bytes_{0};
  std::uint64_t live_bytes_{0};  // of all segments
  std::uint64_t evictions_{0};
  std::uint64_t moves_{0};
  std::uint64_t corrupt_{0};
};

}  // namespace akv::softcard
