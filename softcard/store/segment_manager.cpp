#include "softcard/store/segment_manager.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

namespace akv::softcard {
namespace {

// A segment is cheap to copy if its live fraction is at most this ratio times the garbage fraction of all
// other segments.
constexpr double kMaxCopyRatio = 0.5;
// Replaces kMaxCopyRatio during compaction. The ratio is higher because compacted records are rarely copied
// again.
constexpr double kMaxCompactionRatio = 4;
// Compacting a fuller segment would copy more than it frees.
constexpr double kMaxCompactedLiveFraction = 0.5;
// These two constants limit the time for which a put waits for compaction.
constexpr std::size_t kMaxCompactedSegments = 16;
constexpr std::uint64_t kMaxCompactedBytes = std::uint64_t{64} << 20U;
// The copy budget is a soft limit on the bytes that are copied to free segments. Each stored byte adds
// kCopyBudget bytes to the budget. Unused budget accumulates up to kCopyBurst times the size of the log.
constexpr double kCopyBudget = 0.2;
constexpr double kCopyBurst = 0.125;
// Limit on the fraction of the log that is garbage, with a full and with an exhausted copy budget. In
// between, the limit is interpolated. Above the limit, the card stops evicting and frees the segment with the
// lowest live fraction, even if the copies exceed the budget. Otherwise, if every segment contained some hot
// values, the card would have to evict almost everything to free one segment.
constexpr double kMaxGarbageWithBudget = 0.25;
constexpr double kMaxGarbageWithoutBudget = 0.5;
// A log with fewer closed segments than this has a lower garbage limit. In such a log, a segment becomes
// empty only after most of the card has been evicted, including values within their namespace's fair share.
constexpr std::size_t kShortLogSegments = 8;
constexpr double kMaxGarbageInShortLog = 0.2;
// After evicting this many segments' worth of data, the card frees a segment even below the garbage limit.
// Puts wait during eviction, and a large card would take too long to reach that limit at once.
constexpr std::uint64_t kMaxEvictedSegments = 16;

double fraction_of(std::uint64_t part, std::uint64_t whole) noexcept {
  return whole == 0 ? 0 : static_cast<double>(part) / static_cast<double>(whole);
}

}  // namespace

SegmentManager::SegmentManager(std::uint32_t segments, std::uint64_t segment_bytes)
    : segment_bytes_(segment_bytes),
      max_copy_credit_(kCopyBurst * static_cast<double>(segments * segment_bytes)),
      segments_(segments),
      copy_credit_(max_copy_credit_) {
  for (std::uint32_t index = 0; index < segments; ++index) {
    segments_[index].info.index = index;
    free_.insert(free_.end(), free_rank(index));
  }
}

SegmentInfo SegmentManager::info(std::uint32_t segment) const noexcept {
  const std::lock_guard lock(mutex_);
  return segments_[segment].info;
}

SegmentInfo SegmentManager::active() const noexcept {
  const std::lock_guard lock(mutex_);
  return segments_[active_].info;
}

std::optional<std::uint32_t> SegmentManager::next_free() const noexcept {
  const std::lock_guard lock(mutex_);
  return free_.empty() ? std::nullopt : std::optional(free_.begin()->index);
}

std::size_t SegmentManager::free_segments() const noexcept {
  const std::lock_guard lock(mutex_);
  return free_.size();
}

std::uint64_t SegmentManager::erasures() const noexcept {
  const std::lock_guard lock(mutex_);
  return erasures_;
}

std::uint64_t SegmentManager::erasure_of(std::uint32_t segment) const noexcept {
  const std::lock_guard lock(mutex_);
  return segments_[segment].erasure;
}

void SegmentManager::activate(const SegmentInfo& segment) noexcept {
  const std::lock_guard lock(mutex_);
  if (segments_[active_].info.sequence != 0) closed_.insert(rank(active_));
  active_ = segment.index;
  free_.erase(free_rank(active_));
  segments_[active_].info = segment;
  record_bytes_ += segment.record_bytes;
}

void SegmentManager::resize_active(std::uint64_t record_bytes) noexcept {
  const std::lock_guard lock(mutex_);
  record_bytes_ -= std::exchange(segments_[active_].info.record_bytes, record_bytes);
  record_bytes_ += record_bytes;
}

void SegmentManager::seal_active(std::uint32_t table_entries) noexcept {
  const std::lock_guard lock(mutex_);
  segments_[active_].info.table_entries = table_entries;
}

void SegmentManager::release(std::uint32_t segment) noexcept {
  const std::lock_guard lock(mutex_);
  closed_.erase(rank(segment));
  record_bytes_ -= segments_[segment].info.record_bytes;
  segments_[segment] = {.info = {.index = segment}, .erasure = ++erasures_};
  if (!pins_.contains(segment)) free_.insert(free_rank(segment));
  retired_bytes_ = 0;
}

bool SegmentManager::try_pin(std::uint32_t segment, std::uint64_t sequence) noexcept {
  const std::lock_guard lock(mutex_);
  const bool within_limit = pins_.contains(segment) || pins_.size() + 1 < segments_.size() / 2;
  if (!within_limit || segments_[segment].info.sequence != sequence) return false;
  ++pins_[segment];
  return true;
}

void SegmentManager::pin(std::uint32_t segment) noexcept {
  const std::lock_guard lock(mutex_);
  ++pins_[segment];
  free_.erase(free_rank(segment));
}

void SegmentManager::unpin(std::uint32_t segment) noexcept {
  const std::lock_guard lock(mutex_);
  if (--pins_[segment] != 0) return;
  pins_.erase(segment);
  if (segments_[segment].info.sequence == 0) free_.insert(free_rank(segment));
}

bool SegmentManager::is_pinned(std::uint32_t segment) const noexcept {
  const std::lock_guard lock(mutex_);
  return pins_.contains(segment);
}

std::size_t SegmentManager::pinned_segments() const noexcept {
  const std::lock_guard lock(mutex_);
  return pins_.size();
}

SegmentManager::Rank SegmentManager::rank(std::uint32_t segment) const noexcept {
  const auto& [info, live_bytes, expedited, erasure] = segments_[segment];
  return {expedited ? -1 : fraction_of(live_bytes, info.record_bytes), info.sequence, segment};
}

SegmentManager::FreeRank SegmentManager::free_rank(std::uint32_t segment) const noexcept {
  return {segments_[segment].erasure, segment};
}

// Applies a change that may alter the segment's rank.
template <typename Change>
void SegmentManager::update(std::uint32_t segment, const Change& change) noexcept {
  auto node = closed_.extract(rank(segment));
  change(segments_[segment]);
  if (node.empty()) return;
  node.value() = rank(segment);
  closed_.insert(std::move(node));
}

void SegmentManager::on_stored(std::uint64_t bytes) noexcept {
  const std::lock_guard lock(mutex_);
  segments_[active_].live_bytes += bytes;
  live_bytes_ += bytes;
  copy_credit_ = std::min(copy_credit_ + kCopyBudget * static_cast<double>(bytes), max_copy_credit_);
}

void SegmentManager::on_copied(std::uint32_t from, std::uint64_t bytes) noexcept {
  const std::lock_guard lock(mutex_);
  update(from, [bytes](Segment& state) { state.live_bytes -= bytes; });
  segments_[active_].live_bytes += bytes;
  copy_credit_ = std::max(copy_credit_ - static_cast<double>(bytes), 0.0);
}

void SegmentManager::on_retired(std::uint32_t segment, std::uint64_t bytes) noexcept {
  const std::lock_guard lock(mutex_);
  update(segment, [bytes](Segment& state) { state.live_bytes -= bytes; });
  live_bytes_ -= bytes;
  retired_bytes_ += bytes;
}

void SegmentManager::expedite(std::uint32_t segment) noexcept {
  const std::lock_guard lock(mutex_);
  update(segment, [](Segment& state) { state.expedited = true; });
}

std::optional<std::uint32_t> SegmentManager::choose_victim() const noexcept {
  const std::lock_guard lock(mutex_);
  // The active segment is also a candidate, because the index may be full long before the file is.
  const bool active_qualifies = !free_.empty() && segments_[active_].info.record_bytes > 0;
  const bool take_active = closed_.empty() || (active_qualifies && rank(active_) < *closed_.begin());
  const Segment& emptiest = segments_[take_active ? active_ : closed_.begin()->index];
  if (emptiest.expedited || worth_copying(emptiest)) return emptiest.info.index;
  return std::nullopt;
}

std::vector<std::uint32_t> SegmentManager::plan_compaction() const {
  const std::lock_guard lock(mutex_);
  std::vector<std::uint32_t> plan;
  if (copy_credit_ < static_cast<double>(segment_bytes_)) return plan;
  std::uint64_t free_bytes = std::min(segment_bytes_, kMaxCompactedBytes);
  for (const Rank& next : closed_) {
    const Segment& segment = segments_[next.index];
    const double limit = std::min(kMaxCompactionRatio * garbage_beside(segment), kMaxCompactedLiveFraction);
    if (next.live_fraction > limit || segment.live_bytes > free_bytes) break;
    free_bytes -= segment.live_bytes;
    plan.push_back(next.index);
    if (plan.size() == kMaxCompactedSegments) break;
  }
  return plan;
}

// Returns true if copying the emptiest segment is better than evicting more values. If evictions concentrate
// in that segment, as they do for data that is never reused, further evictions empty it without any copying.
// The more the evictions scatter over other segments, the more live data is worth copying.
bool SegmentManager::worth_copying(const Segment& emptiest) const noexcept {
  const auto garbage = record_bytes_ - live_bytes_;
  const bool evicted_enough = fraction_of(garbage, record_bytes_) > max_garbage() ||
                              retired_bytes_ >= kMaxEvictedSegments * segment_bytes_;
  if (evicted_enough) return true;
  return fraction_of(emptiest.live_bytes, emptiest.info.record_bytes) <=
         kMaxCopyRatio * garbage_beside(emptiest);
}

double SegmentManager::max_garbage() const noexcept {
  if (closed_.size() < kShortLogSegments) return kMaxGarbageInShortLog;
  return std::lerp(kMaxGarbageWithoutBudget, kMaxGarbageWithBudget, copy_credit_ / max_copy_credit_);
}

// Returns the fraction of garbage in all other segments.
double SegmentManager::garbage_beside(const Segment& segment) const noexcept {
  const auto size = record_bytes_ - segment.info.record_bytes;
  return fraction_of(size - (live_bytes_ - segment.live_bytes), size);
}

}  // namespace akv::softcard
