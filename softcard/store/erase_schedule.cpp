#include "softcard/store/erase_schedule.hpp"

#include <algorithm>

namespace akv::softcard {

EraseSchedule::EraseSchedule(MaxAge& max_age, std::uint32_t segments)
    : max_age_(max_age), contents_(segments) {
  for (std::uint32_t segment = 0; segment < segments; ++segment)
    by_age_.emplace_hint(by_age_.end(), kUnknownTime, segment);
}

std::optional<CardTime> EraseSchedule::oldest() const noexcept {
  const CardTime time = oldest_;
  return time == CardTime::max() ? std::nullopt : std::optional(time);
}

std::vector<std::uint32_t> EraseSchedule::older_than(std::chrono::milliseconds age, std::size_t limit) const {
  const CardTime latest = max_age_.now() - age;
  std::vector<std::uint32_t> segments;
  for (const auto& [oldest, segment] : by_age_) {
    if (oldest > latest || segments.size() == limit) break;
    segments.push_back(segment);
  }
  return segments;
}

void EraseSchedule::on_opened(std::uint32_t segment) noexcept {
  const auto oldest = contents_[segment].oldest;
  set(segment, {.oldest = oldest, .has_residue = oldest.has_value()});
}

void EraseSchedule::on_written(std::uint32_t segment, CardTime accepted) noexcept {
  Contents contents = contents_[segment];
  contents.oldest = std::min(accepted, contents.oldest.value_or(accepted));
  if (accepted <= contents.erased_through) contents.erased_through.reset();
  set(segment, contents);
}

// A writer that stamped no records has not zeroed the residue either.
void EraseSchedule::on_recovered(std::uint32_t segment, std::optional<CardTime> oldest) noexcept {
  const CardTime time = oldest.value_or(kUnknownTime);
  set(segment, {.oldest = time, .has_residue = time == kUnknownTime});
}

void EraseSchedule::on_erased(const SegmentInfo& segment, std::span<const TableEntry> table,
                              std::optional<CardTime> through) noexcept {
  set(segment.index, {.oldest = oldest_record(segment.scale, table, through),
                      .has_residue = false,
                      .erased_through = through});
}

void EraseSchedule::set(std::uint32_t segment, const Contents& contents) noexcept {
  const auto previous = std::exchange(contents_[segment], contents).oldest;
  if (previous == contents.oldest) return;
  if (previous) by_age_.erase({*previous, segment});
  if (contents.oldest) by_age_.emplace(*contents.oldest, segment);
  oldest_ = by_age_.empty() ? CardTime::max() : by_age_.begin()->first;
}

std::optional<CardTime> oldest_record(const StampScale& scale, std::span<const TableEntry> table,
                                      std::optional<CardTime> after) noexcept {
  std::optional<CardTime> oldest;
  for (const TableEntry& record : table) {
    const CardTime time = scale.time_of(record.stamp);
    if (time > after) oldest = std::min(time, oldest.value_or(time));
  }
  return oldest;
}

std::vector<Extent> extents_to_erase(const Superblock& layout, std::span<const TableEntry> table,
                                     std::uint64_t residue_end,
                                     const std::function<bool(const TableEntry&)>& is_erased) {
  std::vector<Extent> extents;
  const auto add = [&extents](Extent extent) {
    if (extent.begin >= extent.end) return;
    if (extents.empty() || extents.back().end != extent.begin) extents.push_back(extent);
    extents.back().end = extent.end;
  };
  std::uint64_t unused = layout.align;
  for (const TableEntry& record : table) {
    add({unused, std::min(record.offset(), residue_end)});
    unused = record.offset() + record_bytes(record.value_bytes, layout.align);
    if (is_erased && is_erased(record)) add({record.offset(), unused});
  }
  add({unused, residue_end});
  return extents;
}

}  // namespace akv::softcard
