// Writes the log of a card file, and orders its syncs so that a power cut can tear only the newest segments.
#pragma once

#include <cstdint>
#include <future>
#include <optional>
#include <span>
#include <vector>

#include "softcard/common/log_rate_limiter.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/erase_schedule.hpp"
#include "softcard/store/log_reader.hpp"
#include "softcard/store/segment_manager.hpp"
#include "softcard/store/stale_marker.hpp"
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

  // `erasures` is null without a maximum age. Throws std::system_error.
  LogWriter(CardFile& file, SegmentManager& segments, std::uint32_t max_unsynced_segments,
            EraseSchedule* erasures);

  [[nodiscard]] EraseSchedule* erase_schedule() const noexcept { return erasures_; }
  [[nodiscard]] const std::vector<TableEntry>& active_table() const noexcept { return table_; }

  // Makes a segment that recovery has scanned the active segment, so that it can be sealed or appended to.
  void resume(SegmentInfo segment, SegmentScan scan) noexcept;

  // Returns true if the active segment has space for `records` records of `bytes` in total, and for their
  // table entries. Also returns false if the segment has been open for too long to stamp them.
  [[nodiscard]] bool fits(std::uint64_t bytes, std::size_t records) const noexcept;
  // Reserves space for a record in the active segment. Requires that the record fits. Before the next
  // rotate(), the caller must write the record, and abandon() it if the write fails.
  [[nodiscard]] NewRecord reserve(RecordKind kind, const nvme::KvKey& key, const Value& value) noexcept;
  // Marks a reserved record as stale, because its write has failed.
  void abandon(const TableEntry& record) noexcept;
  // Makes fits() return false until the next rotate().
  void stop_appending() noexcept { appendable_ = false; }

  // Writes the active segment's footer. If that fails, recovery and reclaim scan the segment instead.
  void seal_active();
  // Seals the active segment and opens a free one. Returns false if none is free, or on an I/O error.
  [[nodiscard]] bool rotate();
  // Starts the write that erases a closed segment, like CardFile::start_write(). Requires is_synced().
  void start_erase(std::uint32_t segment) noexcept;
  // Marks a record as stale on the drive, in the background. Call this after writing a newer record for the
  // same key. If the newer record is later lost, a read of the key then misses instead of returning old data.
  void mark_stale(const Location& location) noexcept;
  // Blocks until all stale marks have been written.
  void await_marks() noexcept;
  // Returns true if the segment's records are durable, and also the marks of the records that they
  // superseded. If the segment were erased earlier, a power cut could restore those superseded records.
  [[nodiscard]] bool is_synced(std::uint32_t segment) const noexcept;

  // Starts a sync in the background if one is due and none is running.
  void sync_if_due();
  // Blocks until all finished writes and all marks are durable. Returns false if the sync fails, which is
  // logged and counts as a drive error. A failed sync allows no segment to be erased or reused.
  bool sync();

 private:
  [[nodiscard]] bool zero_residue(std::uint64_t footer_offset);
  [[nodiscard]] bool write_footer(std::uint64_t offset, std::span<const std::byte> footer);
  [[nodiscard]] LogPosition position() const noexcept;
  [[nodiscard]] bool is_syncing() const;
  void start_sync();
  bool finish_sync();

  CardFile& file_;
  SegmentManager& segments_;
  EraseSchedule* const erasures_;
  const Superblock layout_;
  std::vector<TableEntry> table_;  // table of the active segment
  std::uint32_t last_crc_{0};      // header CRC of the active segment's last record
  bool appendable_{false};
  bool active_is_recovered_{true};  // false after this run has opened a segment
  std::uint64_t sequence_step_;     // increment of the sequence number for the next segment
  SyncSchedule schedule_;
  LogRateLimiter seal_error_log_;
  LogRateLimiter sync_error_log_;
  StaleMarker marker_;
  std::future<bool> sync_;  // declared last, because the sync thread uses the other members
};

}  // namespace akv::softcard
