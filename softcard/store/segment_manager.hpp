// Allocates the segments of a card file and chooses the one to reclaim. Free of I/O and clocks.
// docs/design/eviction.md, "File cards", has the rules.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <vector>

namespace akv::softcard {

struct SegmentInfo {
  std::uint32_t index{0};
  std::uint64_t sequence{0};                     // position in the log; 0 while the segment is free
  std::uint64_t record_bytes{0};                 // of all its records, live or not
  std::optional<std::uint32_t> table_entries{};  // set once its footer is written
};

// A segment is free, then active, then closed, then free again. Only the active one takes records. A pinned
// one is reclaimed like any other, but not activated again while hosts may read it. All sizes are bytes on
// the drive, including headers and padding. Thread-safe.
class SegmentManager {
 public:
  // All segments start free.
  SegmentManager(std::uint32_t segments, std::uint64_t segment_bytes);

  [[nodiscard]] SegmentInfo info(std::uint32_t segment) const noexcept;
  // Its sequence number is 0 until the first activate().
  [[nodiscard]] SegmentInfo active() const noexcept;
  // Returns the segment to activate next, or nullopt if none is free.
  [[nodiscard]] std::optional<std::uint32_t> next_free() const noexcept;

  // Closes the active segment and activates a free one.
  void activate(const SegmentInfo& segment) noexcept;
  void resize_active(std::uint64_t record_bytes) noexcept;
  void seal_active(std::uint32_t table_entries) noexcept;
  // Frees a closed segment that has no live records.
  void release(std::uint32_t segment) noexcept;

  // Pins the segment if it still has this sequence number, unless half of all segments would then be pinned.
  [[nodiscard]] bool try_pin(std::uint32_t segment, std::uint64_t sequence) noexcept;
  // Pins are counted.
  void pin(std::uint32_t segment) noexcept;
  void unpin(std::uint32_t segment) noexcept;
  [[nodiscard]] bool is_pinned(std::uint32_t segment) const noexcept;
  [[nodiscard]] std::size_t pinned_segments() const noexcept;

  // Counts a new record of the active segment as live, which adds to the copy budget.
  void on_stored(std::uint64_t bytes) noexcept;
  // Counts a live record as copied to the active segment, which uses the copy budget.
  void on_copied(std::uint32_t from, std::uint64_t bytes) noexcept;
  // Counts a live record as garbage.
  void on_retired(std::uint32_t segment, std::uint64_t bytes) noexcept;

  // Has the segment reclaimed before the others, whatever that costs.
  void expedite(std::uint32_t segment) noexcept;
  // Returns the segment to reclaim, or nullopt if values should be evicted first. The active segment
  // qualifies only if another can replace it. Takes constant time.
  [[nodiscard]] std::optional<std::uint32_t> choose_victim() const noexcept;
  // Returns closed segments to reclaim in this order, without evicting, whose live records together fit into
  // an empty active segment. Records that have outlived their neighbours tend to live on, so mixing them with
  // new ones would have them copied again and again. The result is empty until the budget covers a segment.
  [[nodiscard]] std::vector<std::uint32_t> plan_compaction() const;

 private:
  struct Segment {
    SegmentInfo info;
    std::uint64_t live_bytes{0};
    bool expedited{false};
  };
  // The lowest rank is reclaimed first.
  struct Rank {
    double live_fraction{0};  // negative if expedited
    std::uint64_t sequence{0};
    std::uint32_t index{0};

    auto operator<=>(const Rank&) const = default;
  };

  // These require mutex_.
  [[nodiscard]] Rank rank(std::uint32_t segment) const noexcept;
  template <typename Change>
  void update(std::uint32_t segment, const Change& change) noexcept;
  [[nodiscard]] bool worth_copying(const Segment& emptiest) const noexcept;
  [[nodiscard]] double max_garbage() const noexcept;
  [[nodiscard]] double garbage_beside(const Segment& segment) const noexcept;

  const std::uint64_t segment_bytes_;
  const double max_copy_credit_;
  mutable std::mutex mutex_;  // guards the members below
  std::vector<Segment> segments_;
  std::map<std::uint32_t, std::uint32_t> pins_;  // counts, by segment
  std::set<std::uint32_t> free_;                 // without the pinned ones
  std::set<Rank> closed_;
  std::uint32_t active_{0};
  std::uint64_t record_bytes_{0};  // of all segments
  std::uint64_t live_bytes_{0};
  std::uint64_t retired_bytes_{0};  // since the last release()
  double copy_credit_;              // the unused part of the copy budget, in bytes
};

}  // namespace akv::softcard
