// Writes the log of a card file, and orders its syncs so that a power cut can tear only the newest segments.
#pragma once

#include <cstdint>
#include <future>
#include <optional>
#include <span>
#include <vector>

#include "softcard/common/log_rate_limiter.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/log_reader.hpp"
#include "softcard/store/segment_manager.hpp"
#include "softcard/store/sync_schedule.hpp"

namespace akv::softcard {

// Syncs run in the background, when SyncSchedule asks for them. The writer waits for a sync only if the
// drives fall so far behind that the schedule allows no further segment. Not thread-safe.
class LogWriter {
 public:
  struct NewRecord {
    RecordHeader header;
    TableEntry entry;
  };

  LogWriter(CardFile& file, SegmentManager& segments, std::uint32_t max_unsynced_segments) noexcept;

  // Makes a segment that recovery has scanned the active segment, so that it can be sealed or appended to.
  void resume(SegmentInfo segment, SegmentScan scan) noexcept;

  // Returns true if the active segment has space for a value and its table entry.
  [[nodiscard]] bool fits(std::uint32_t value_bytes) const noexcept;
  // Appends a record to the active segment. Requires that fits() is true. Returns nullopt and sets errno on
  // an I/O error.
  [[nodiscard]] std::optional<TableEntry> append(RecordKind kind, const nvme::KvKey& key, const Value& value);
  // Like append(), but only reserves the space. The caller must write the record before the next rotate().
  [[nodiscard]] NewRecord reserve(const nvme::KvKey& key, const Value& value) noexcept;
  // Truncates the active segment before a reserved record whose write failed, and stops appending to the
  // segment. The failed record and its successors may be partly on the drive, and recovery must not replay
  // them after newer records.
  void abandon_from(const TableEntry& failed) noexcept;
  // Makes fits() return false until the next rotate().
  void stop_appending() noexcept { appendable_ = false; }

  // Writes the active segment's footer. If that fails, recovery and reclaim scan the segment instead.
  void seal_active();
  // Seals the active segment and opens a free one. Returns false if none is free, or on an I/O error.
  [[nodiscard]] bool rotate();
  // Frees a closed segment that the index no longer refers to. Returns false on an I/O error.
  [[nodiscard]] bool erase(std::uint32_t segment);
  // Marks a record as stale on the drive. Call this after writing a newer record for the same key. If the
  // newer record is later lost, a read of the key then misses instead of returning old data. If the mark
  // cannot be written, the old record's segment is reclaimed next.
  void mark_stale(const Location& location);

  // Starts a sync in the background if one is due and none is running.
  void sync_if_due();
  // Blocks until all finished writes are durable. A failed sync is logged and counts as a drive error.
  void sync();

 private:
  [[nodiscard]] NewRecord make_record(RecordKind kind, const nvme::KvKey& key,
                                      const Value& value) const noexcept;
  void advance(const NewRecord& record) noexcept;
  [[nodiscard]] bool write_footer(std::uint64_t offset, std::span<const std::byte> footer);
  [[nodiscard]] bool mark_in_table(const SegmentInfo& segment, std::uint32_t unit);
  [[nodiscard]] LogPosition position() const noexcept;
  [[nodiscard]] bool is_syncing() const;
  void start_sync();
  void finish_sync();

  CardFile& file_;
  SegmentManager& segments_;
  const Superblock layout_;
  std::vector<TableEntry> table_;  // table of the active segment
  std::uint32_t last_crc_{0};      // header CRC of the active segment's last record
  bool appendable_{false};
  bool active_is_recovered_{true};  // false after this run has opened a segment
  std::uint64_t sequence_step_;     // increment of the sequence number for the next segment
  SyncSchedule schedule_;
  LogRateLimiter seal_error_log_;
  LogRateLimiter mark_error_log_;
  LogRateLimiter sync_error_log_;
  std::future<void> sync_;  // declared last, because the sync thread uses the other members
};

}  // namespace akv::softcard
