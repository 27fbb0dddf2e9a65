#include "softcard/store/segment_manager.hpp"

#include <utility>

namespace akv::softcard {
namespace {

// The card evicts until a segment is empty, because copying wears the drive. If every segment contains some
// hot values, that would evict almost everything. Once more than this fraction of the log is garbage, the
// card therefore frees the segment with the lowest live fraction by copying. A limit of a fifth made an
// overloaded card write 1.7 bytes per byte stored.
constexpr double kMaxGarbage = 1.0 / 3;
// After evicting this many segments' worth of data, the card frees a segment even below the garbage limit.
// Puts wait during eviction, and a large card would take too long to reach that limit at once.
constexpr std::uint64_t kMaxEvictedSegments = 16;

double fraction_of(std::uint64_t part, std::uint64_t whole) noexcept {
  return whole == 0 ? 0 : static_cast<double>(part) / static_cast<double>(whole);
}

}  // namespace

SegmentManager::SegmentManager(std::uint32_t segments, std::uint64_t segment_bytes)
    : segment_bytes_(segment_bytes), segments_(segments) {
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
  const Segment& state = segments_[segment];
  if (!within_limit || state.info.sequence != sequence || state.expedited) return false;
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
}

void SegmentManager::on_copied(std::uint32_t from, std::uint64_t bytes) noexcept {
  const std::lock_guard lock(mutex_);
  update(from, [bytes](Segment& state) { state.live_bytes -= bytes; });
  segments_[active_].live_bytes += bytes;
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
  if (emptiest.expedited || emptiest.live_bytes == 0 || has_evicted_enough()) return emptiest.info.index;
  return std::nullopt;
}

bool SegmentManager::has_expedited() const noexcept {
  const std::lock_guard lock(mutex_);
  return !closed_.empty() && segments_[closed_.begin()->index].expedited;
}

bool SegmentManager::has_evicted_enough() const noexcept {
  const double garbage = fraction_of(record_bytes_ - live_bytes_, record_bytes_);
  return garbage > kMaxGarbage || retired_bytes_ >= kMaxEvictedSegments * segment_bytes_;
}

}  // namespace akv::softcard
