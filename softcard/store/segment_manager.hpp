// Allocates the segments of a card file and chooses which segment to reclaim. Performs no I/O and reads no
// clock.
//
// An evicted value stays in its segment as garbage. When the log is full, the card evicts until some segment
// is empty. It stops earlier if a third of the log is garbage, because a few hot values in every segment
// would otherwise displace all others. It also stops after 16 segments' worth of values, because stores wait
// during eviction. The card then reclaims the segment with the least live data, by copying that data to the
// end of the log.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <vector>

#include "softcard/store/file_format.hpp"

namespace akv::softcard {

struct SegmentInfo {
  std::uint32_t index{0};
  std::uint64_t sequence{0};                     // position in the log; 0 while the segment is free
  std::uint64_t record_bytes{0};                 // total size of the records, including garbage
  std::optional<std::uint32_t> table_entries{};  // set once the footer is written
  StampScale scale{};
};

// A segment cycles through the states free, active and closed. Records are appended only to the active
// segment. A segment is pinned while gateways may be reading it directly. A pinned segment can be reclaimed,
// but is not reused until it is unpinned. All sizes are bytes on the drive, including headers and padding.
// Thread-safe.
class SegmentManager {
 public:
  // All segments start free.
  SegmentManager(std::uint32_t segments, std::uint64_t segment_bytes);

  [[nodiscard]] SegmentInfo info(std::uint32_t segment) const noexcept;
  // Returns the active segment, whose sequence number is 0 until the first activate().
  [[nodiscard]] SegmentInfo active() const noexcept;
  // Returns the segment to activate next, which has been free the longest, or nullopt if none is free.
  [[nodiscard]] std::optional<std::uint32_t> next_free() const noexcept;
  [[nodiscard]] std::size_t free_segments() const noexcept;
  // Returns the number of calls of release().
  [[nodiscard]] std::uint64_t erasures() const noexcept;
  // Returns the value of erasures() after the segment's last release(), or 0 if it was never released.
  [[nodiscard]] std::uint64_t erasure_of(std::uint32_t segment) const noexcept;

  // Closes the active segment and activates a free one.
  void activate(const SegmentInfo& segment) noexcept;
  void resize_active(std::uint64_t record_bytes) noexcept;
  void seal_active(std::uint32_t table_entries) noexcept;
  // Frees a closed segment that has no live records.
  void release(std::uint32_t segment) noexcept;

  // Pins the segment. Returns false instead if its sequence number is no longer `sequence`, if half of all
  // segments would then be pinned, or after expedite(), because the writer then counts on reusing the
  // segment.
  [[nodiscard]] bool try_pin(std::uint32_t segment, std::uint64_t sequence) noexcept;
  // Pins are reference-counted, so each pin needs a matching unpin().
  void pin(std::uint32_t segment) noexcept;
  void unpin(std::uint32_t segment) noexcept;
  [[nodiscard]] bool is_pinned(std::uint32_t segment) const noexcept;
  [[nodiscard]] std::size_t pinned_segments() const noexcept;

  // Counts a new record of the active segment as live.
  void on_stored(std::uint64_t bytes) noexcept;
  // Counts a live record as copied to the active segment.
  void on_copied(std::uint32_t from, std::uint64_t bytes) noexcept;
  // Counts a live record as garbage.
  void on_retired(std::uint32_t segment, std::uint64_t bytes) noexcept;

  // Moves the segment to the front of the reclaim order, however many live records must be copied.
  void expedite(std::uint32_t segment) noexcept;
  // Returns the segment to reclaim, or nullopt if values should be evicted first. The active segment
  // qualifies only if a free segment can replace it. Takes constant time.
  [[nodiscard]] std::optional<std::uint32_t> choose_victim() const noexcept;
  // Returns true if choose_victim() would return a closed segment because of expedite().
  [[nodiscard]] bool has_expedited() const noexcept;

 private:
  struct Segment {
    SegmentInfo info;
    std::uint64_t live_bytes{0};
    bool expedited{false};
    std::uint64_t erasure{0};
  };
  struct FreeRank {
    std::uint64_t erasure{0};
    std::uint32_t index{0};

    auto operator<=>(const FreeRank&) const = default;
  };
  // The lowest rank is reclaimed first.
  struct Rank {
    double live_fraction{0};  // negative after expedite()
    std::uint64_t sequence{0};
    std::uint32_t index{0};

    auto operator<=>(const Rank&) const = default;
  };

  // The caller of these methods must hold mutex_.
  [[nodiscard]] Rank rank(std::uint32_t segment) const noexcept;
  [[nodiscard]] FreeRank free_rank(std::uint32_t segment) const noexcept;
  template <typename Change>
  void update(std::uint32_t segment, const Change& change) noexcept;
  [[nodiscard]] bool has_evicted_enough() const noexcept;

  const std::uint64_t segment_bytes_;
  mutable std::mutex mutex_;  // guards the members below
  std::vector<Segment> segments_;
  std::map<std::uint32_t, std::uint32_t> pins_;  // pin count of each pinned segment
  std::set<FreeRank> free_;                      // excludes pinned segments
  std::set<Rank> closed_;
  std::uint32_t active_{0};
  std::uint64_t erasures_{0};
  std::uint64_t record_bytes_{0};  // total over all segments
  std::uint64_t live_bytes_{0};
  std::uint64_t retired_bytes_{0};  // bytes that have become garbage since the last release()
};

}  // namespace akv::softcard
