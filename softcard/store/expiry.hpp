// Erases the values of a file card before they reach the maximum age.
//
// When the oldest bytes of a segment are due, one pass zeroes all of its records that are no longer served,
// live or not, and its residue. Younger records stay in place, so nothing is copied. A closed segment that
// has no younger record is freed. Every step can be repeated, so a card that is killed starts over.
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <set>
#include <span>
#include <vector>

#include "softcard/common/log_rate_limiter.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/erase_schedule.hpp"
#include "softcard/store/log_writer.hpp"
#include "softcard/store/record_index.hpp"

namespace akv::softcard {

// Runs on the writer's thread, while no write is in flight. Only error() is thread-safe.
class Expiry {
 public:
  // Erases everything that is due or of an unknown age, and logs the progress. Requires a recovered log.
  // Throws std::system_error.
  Expiry(CardFile& file, SegmentManager& segments, RecordIndex& index, LogWriter& writer,
         EraseSchedule& schedule);

  // Returns true if it is time for run(). May be called while writes are in flight.
  [[nodiscard]] bool is_due() noexcept;
  // Erases for a short time, so that stores do not wait long. A failure is logged, and retried later.
  void run() noexcept;
  // Returns the time after which is_due() should be called again.
  [[nodiscard]] std::chrono::milliseconds until_next_check() const noexcept {
    return std::max(next_check_ - max_age_.now(), std::chrono::milliseconds(0));
  }
  // Returns the errno value with which the last attempt to erase failed, or 0.
  [[nodiscard]] int error() const noexcept { return error_; }

 private:
  struct Pass {
    SegmentInfo segment;
    std::vector<TableEntry> table{};  // empty for a free segment
    bool is_scanned{false};           // the table omits damaged records, which therefore count as residue
    bool frees_segment{false};
  };

  void find_zeroed_segments();
  void erase_all_due();
  [[nodiscard]] bool has_bytes_of(std::chrono::milliseconds age) const noexcept;
  [[nodiscard]] std::vector<std::uint32_t> due_segments() const noexcept;
  // These methods return false and set errno on an I/O error.
  [[nodiscard]] bool erase(std::span<const std::uint32_t> segments, std::chrono::milliseconds duration);
  [[nodiscard]] bool release(const Pass& pass);
  [[nodiscard]] bool zero(const Pass& pass, CardTime through);

  [[nodiscard]] Pass prepare(std::uint32_t segment, CardTime through);
  void finish(const Pass& pass, CardTime through);

  CardFile& file_;
  const Superblock layout_;
  SegmentManager& segments_;
  RecordIndex& index_;
  LogWriter& writer_;
  EraseSchedule& schedule_;
  MaxAge& max_age_;
  CardTime next_check_{};
  std::set<std::uint32_t> failed_;  // the due segments whose last erase has failed
  std::atomic<int> error_{0};
  LogRateLimiter error_log_;
};

}  // namespace akv::softcard
