// FileStore garbage collection. EvictionPolicy decides which values go, and this file which segment is freed.
#include <algorithm>
#include <array>
#include <chrono>
#include <vector>

#include "softcard/store/file_store.hpp"

namespace akv::softcard {
namespace {

// Bytes copied per byte freed, at worst. The price is that up to a fifth of the log is garbage.
constexpr double kMaxCopyRatio = 4;

// Bytes of records in a part of the log.
struct Usage {
  std::uint64_t live{0};
  std::uint64_t written{0};

  [[nodiscard]] double garbage_fraction() const noexcept {
    return written == 0 ? 0 : static_cast<double>(written - live) / static_cast<double>(written);
  }
  [[nodiscard]] double live_fraction() const noexcept { return live == 0 ? 0 : 1 - garbage_fraction(); }
};

// Weighs copying the emptiest segment against evicting more. While evictions fall into that segment, as they
// do for data that is never reused, going on empties it for free. The more they scatter, the more is copied.
bool worth_copying(Usage emptiest, Usage log) noexcept {
  const Usage others{log.live - emptiest.live, log.written - emptiest.written};
  return emptiest.live_fraction() <= kMaxCopyRatio * others.garbage_fraction() ||
         log.live_fraction() <= kMaxCopyRatio * log.garbage_fraction();
}

}  // namespace

// Frees one segment. Returns false on an I/O error.
bool FileStore::reclaim() {
  // A record that could not be marked stale must leave the log before the record that supersedes it.
  const auto unmarked = std::ranges::find_if(
      in_use_, [this](std::uint32_t index) { return segments_[index].has_unmarked && reclaimable(index); });
  const std::uint32_t segment = unmarked != in_use_.end() ? *unmarked : evict_for_segment();
  if (segment == in_use_.back() && !rotate()) return false;
  return free_segment(segment, /*keep_live=*/true);
}

// The active segment matters when max_keys is reached long before the file is full.
bool FileStore::reclaimable(std::uint32_t segment) const noexcept {
  return segment != in_use_.back() || (!free_.empty() && segments_[segment].used > align());
}

// Evicts values until some segment is cheap enough to free, and returns that segment.
std::uint32_t FileStore::evict_for_segment() {
  const auto usage = [this](std::uint32_t index) {
    return Usage{segments_[index].live_bytes, segments_[index].used - align()};
  };
  std::uint32_t emptiest = in_use_.front();
  const auto consider = [&](std::uint32_t index) {
    if (reclaimable(index) && usage(index).live_fraction() < usage(emptiest).live_fraction())
      emptiest = index;
  };
  std::uint64_t written = 0;
  for (const std::uint32_t index : in_use_) {
    const std::lock_guard lock(mutex_);
    written += usage(index).written;
    consider(index);
  }
  while (true) {
    const std::lock_guard lock(mutex_);  // per value, so that reads continue
    if (worth_copying(usage(emptiest), {live_bytes_, written})) return emptiest;
    IndexEntry& victim = *index_.find(policy_.evict(std::chrono::steady_clock::now()));
    retire(victim);
    ++evictions_;
    consider(victim.segment);
  }
}

// With `keep_live`, live records are copied to the end of the log. Those that cannot be are evicted.
bool FileStore::free_segment(std::uint32_t segment, bool keep_live) {
  for (const TableEntry& record : list_records(segment)) {
    const auto location = locate(record.kv_key());
    if (!location || location->entry.segment != segment || location->entry.unit != record.unit) continue;
    if (keep_live && location->entry.live() && relocate(*location)) continue;
    const std::lock_guard lock(mutex_);
    drop(record.kv_key());
  }
  purge(segment);
  const std::array<std::byte, sizeof(SegmentHeader)> blank{};
  if (!file_.write(file_offset(segment, 0), {blank})) {
    segments_[segment].has_unmarked = true;
    return false;
  }
  std::erase(in_use_, segment);
  free_.push_back(segment);
  const std::lock_guard lock(mutex_);
  segments_[segment] = {};
  return true;
}

// Copies a record without changing its rank in the policy. Returns false on an I/O error or for lack of
// space.
bool FileStore::relocate(const Location& location) {
  const auto bytes = record_bytes(location.entry.value_bytes, align());
  if (!fits(bytes) && !rotate()) return false;
  Value value;
  if (!read_value(location, value)) return false;
  const auto copy = append(RecordKind::value, location.entry.key, value);
  if (!copy) return false;
  // The original is about to disappear with its segment, so the writes that would mark it are saved.
  Segment& from = segments_[location.entry.segment];
  from.has_unmarked = true;
  Segment& to = segments_[in_use_.back()];
  IndexEntry moved = location.entry;
  moved.segment = in_use_.back();
  moved.unit = copy->unit;

  const std::lock_guard lock(mutex_);
  IndexEntry* const entry = index_.find(moved.key);
  if (entry == nullptr) {  // a concurrent read failed and dropped the key
    unreadable_.push_back({moved, to.sequence});
    return true;
  }
  *entry = moved;
  --from.entries;
  from.live_bytes -= bytes;
  ++to.entries;
  to.live_bytes += bytes;
  ++moves_;
  return true;
}

// Drops index entries that list_records() missed because the segment is damaged.
void FileStore::purge(std::uint32_t segment) {
  const std::lock_guard lock(mutex_);
  if (segments_[segment].entries == 0) return;
  std::vector<nvme::KvKey> remaining;
  index_.walk({}, [&](const IndexEntry& entry) {
    if (entry.segment == segment) remaining.push_back(entry.key);
    return true;
  });
  for (const auto& key : remaining)
    drop(key);
}

// Removes a key whose segment is being freed. Requires mutex_.
void FileStore::drop(const nvme::KvKey& key) noexcept {
  IndexEntry* const entry = index_.find(key);
  if (entry == nullptr) return;
  if (entry->live()) ++evictions_;
  erase_entry(*entry);
}

}  // namespace akv::softcard
