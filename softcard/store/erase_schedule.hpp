// Knows the age of the oldest bytes in each segment of a card that has a maximum age. Performs no I/O.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <optional>
#include <set>
#include <span>
#include <utility>
#include <vector>

#include "softcard/common/max_age.hpp"
#include "softcard/store/card_layout.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

// Only oldest() is thread-safe.
class EraseSchedule {
 public:
  struct Contents {
    // When the oldest bytes were accepted, even if they are garbage; nullopt if everything has been erased.
    std::optional<CardTime> oldest{kUnknownTime};
    // True if bytes outside the segment's records may be left from an earlier use or a torn write.
    bool has_residue{true};
    std::optional<CardTime> erased_through{};  // the records up to this time have been erased
  };

  // All segments start with residue of an unknown age.
  EraseSchedule(MaxAge& max_age, std::uint32_t segments);

  [[nodiscard]] MaxAge& max_age() const noexcept { return max_age_; }
  [[nodiscard]] const Contents& contents(std::uint32_t segment) const noexcept { return contents_[segment]; }
  [[nodiscard]] std::optional<CardTime> oldest() const noexcept;
  // Returns up to `limit` segments with bytes of at least `age`, oldest first.
  [[nodiscard]] std::vector<std::uint32_t> older_than(std::chrono::milliseconds age, std::size_t limit) const;

  // A free segment has become the active one. What it held before is residue now.
  void on_opened(std::uint32_t segment) noexcept;
  void on_written(std::uint32_t segment, CardTime accepted) noexcept;
  // Recovery has found a sealed segment, whose oldest record has the time `oldest`.
  void on_recovered(std::uint32_t segment, std::optional<CardTime> oldest) noexcept;
  // The segment's residue is zero, and so are the records of `table` up to the time `through`.
  void on_erased(const SegmentInfo& segment, std::span<const TableEntry> table,
                 std::optional<CardTime> through) noexcept;

 private:
  void set(std::uint32_t segment, const Contents& contents) noexcept;

  MaxAge& max_age_;
  std::vector<Contents> contents_;
  std::set<std::pair<CardTime, std::uint32_t>> by_age_;
  std::atomic<CardTime> oldest_{kUnknownTime};  // CardTime::max() if by_age_ is empty
};

// Returns the time of the oldest record that is younger than `after`, or nullopt if there is none.
[[nodiscard]] std::optional<CardTime> oldest_record(const StampScale& scale,
                                                    std::span<const TableEntry> table,
                                                    std::optional<CardTime> after = {}) noexcept;

// Returns the space between a segment's header and `residue_end` that no record of `table` uses, and the
// records for which `is_erased` returns true. Adjacent ranges are joined.
[[nodiscard]] std::vector<Extent> extents_to_erase(
    const Superblock& layout, std::span<const TableEntry> table, std::uint64_t residue_end,
    const std::function<bool(const TableEntry&)>& is_erased = {});

}  // namespace akv::softcard
