// Decides when a card's log is synced. Performs no I/O and reads no clock.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>

#include "base/clock.hpp"

namespace akv::softcard {

// A point in the history of the log.
struct LogPosition {
  std::uint64_t sequence{0};  // sequence number of the active segment
  std::uint64_t erasures{0};  // number of segments erased since the card started
};

// A sync can take longer than writing a segment, and some drives serve nothing else meanwhile. Segments that
// fill in quick succession therefore share one sync, as in a database's group commit. A sync starts when half
// of the unsynced or spare segments are used up, so that the writer can fill the other half during the sync.
class SyncSchedule {
 public:
  // Segments share a sync only within this time, so that recovery has little to verify on a slow drive.
  static constexpr std::chrono::seconds kMaxDelay{1};

  // `max_unsynced` is the number of segments that a power cut may tear, and must be at least 2.
  explicit SyncSchedule(std::uint32_t max_unsynced) noexcept : max_unsynced_(max_unsynced) {}

  // Returns true if the next sync should start. `free_segments` includes those whose erasure is not durable.
  [[nodiscard]] bool is_due(LogPosition position, std::size_t free_segments, TimePoint now) const noexcept {
    const std::uint64_t sealed = position.sequence - started_.sequence;
    const std::uint64_t erased = position.erasures - started_.erasures;
    if (sealed == 0 && erased == 0) return false;
    return 2 * sealed >= max_unsynced_ || 2 * erased >= free_segments || now - started_at_ >= kMaxDelay;
  }

  // Returns true if a free segment may be opened with `sequence` without waiting for a sync. `erasure` is the
  // number of the erasure that freed the segment. That erasure must be durable, or else the segment's old
  // header could survive a power cut and describe records that have been overwritten.
  [[nodiscard]] bool may_open(std::uint64_t sequence, std::uint64_t erasure) const noexcept {
    return sequence - durable_.sequence < max_unsynced_ && erasure <= durable_.erasures;
  }

  // Returns the sequence number of the oldest segment that a power cut may tear.
  [[nodiscard]] std::uint64_t first_unsynced() const noexcept { return durable_.sequence; }

  // Only one sync runs at a time. Call on_finished() only if it has succeeded.
  void on_started(LogPosition position, TimePoint now) noexcept {
    started_ = position;
    started_at_ = now;
  }
  void on_finished() noexcept { durable_ = started_; }

 private:
  const std::uint32_t max_unsynced_;
  LogPosition started_;  // where the log was when the last sync started
  LogPosition durable_;  // the same for the last sync that has succeeded
  TimePoint started_at_{};
};

}  // namespace akv::softcard
