#include "softcard/store/record_index.hpp"

#include <algorithm>

namespace akv::softcard {
namespace {

// The policy's hash table has this many keys per bucket at max_keys.
constexpr std::uint64_t kKeysPerBucket = 4;
constexpr std::size_t kPrefetchKeys = 64;

}  // namespace

RecordIndex::RecordIndex(const Superblock& layout, std::uint64_t max_keys, std::chrono::seconds share_timeout,
                         SegmentManager& segments, const MaxAge* max_age)
    : layout_(layout),
      max_keys_(max_keys),
      segments_(segments),
      max_age_(max_age),
      keys_(layout.drives),
      policy_(std::min(max_keys, layout.total_capacity() / layout.align) / kKeysPerBucket, share_timeout),
      entries_by_segment_(layout.segments) {}

std::optional<std::uint32_t> RecordIndex::find(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto* const entry = keys_.find(key);
  return is_served(entry) ? std::optional(entry->value_bytes) : std::nullopt;
}

bool RecordIndex::touch(const nvme::KvKey& key, EvictionPolicy::Use use) {
  const std::lock_guard lock(mutex_);
  const auto* const entry = keys_.find(key);
  if (!is_served(entry)) return false;
  policy_.touch(entry->handle, use, std::chrono::steady_clock::now());
  return true;
}

void RecordIndex::walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const {
  const std::lock_guard lock(mutex_);
  keys_.walk(start, [&](const IndexEntry& entry) { return !is_served(&entry) || visit(entry.key); });
}

StoreStats RecordIndex::stats() const noexcept {
  const std::lock_guard lock(mutex_);
  return {.keys = policy_.size(),
          .bytes = bytes_,
          .capacity = layout_.total_capacity(),
          .evictions = evictions_,
          .moves = moves_,
          .index_bytes = keys_.memory_bytes() + policy_.memory_bytes(),
          .max_keys = max_keys_,
          .eviction_age = policy_.eviction_age(),
          .is_full = policy_.is_full()};
}

std::vector<NamespaceUsage> RecordIndex::usage(std::uint32_t first_id, std::size_t limit) const {
  const std::lock_guard lock(mutex_);
  return policy_.shares().usage(first_id, limit);
}

bool RecordIndex::announce(const nvme::NamespaceState& state) {
  const std::lock_guard lock(mutex_);
  return policy_.announce(state, std::chrono::steady_clock::now());
}

std::optional<Location> RecordIndex::locate(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto* const entry = keys_.find(key);
  if (entry == nullptr) return std::nullopt;
  return location_of(*entry);
}

std::optional<Location> RecordIndex::locate_served(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto* const entry = keys_.find(key);
  return is_served(entry) ? std::optional(location_of(*entry)) : std::nullopt;
}

bool RecordIndex::exceeds_share(const Value& value) const {
  const std::lock_guard lock(mutex_);
  return softcard::exceeds_share(value, policy_, layout_.total_capacity());
}

bool RecordIndex::has_space(std::size_t keys) const {
  const std::lock_guard lock(mutex_);
  return keys_.size() + keys <= max_keys_;
}

std::optional<Location> RecordIndex::insert(const TableEntry& record) noexcept {
  const std::lock_guard lock(mutex_);
  std::optional<Location> superseded;
  if (auto* const entry = keys_.find(record.kv_key())) {
    superseded = location_of(*entry);
    erase(*entry);
  }
  if (record.kind == RecordKind::value) {
    IndexEntry entry = IndexEntry::of(record, segments_.active().index);
    entry.handle = admit(record, entry.segment, Clock::now());
    keys_.insert(entry);
  }
  return superseded;
}

void RecordIndex::on_read(const Location& location) noexcept {
  const std::lock_guard lock(mutex_);
  if (const auto* const entry = live_entry_at(location))
    policy_.touch(entry->handle, EvictionPolicy::Use::read, std::chrono::steady_clock::now());
}

bool RecordIndex::drop_unreadable(const Location& location) {
  const std::lock_guard lock(mutex_);
  auto* const entry = live_entry_at(location);
  if (entry == nullptr) return false;
  unreadable_.push_back(location);
  erase(*entry);
  return true;
}

std::optional<Location> RecordIndex::first_unreadable() const {
  const std::lock_guard lock(mutex_);
  return unreadable_.empty() ? std::nullopt : std::optional(unreadable_.front());
}

void RecordIndex::pop_unreadable() noexcept {
  const std::lock_guard lock(mutex_);
  unreadable_.pop_front();
}

void RecordIndex::evict() noexcept {
  const std::lock_guard lock(mutex_);
  if (policy_.size() == 0) return;
  retire(*keys_.find(policy_.evict(std::chrono::steady_clock::now())));
  ++evictions_;
}

void RecordIndex::mark_full() noexcept {
  const std::lock_guard lock(mutex_);
  policy_.mark_full();
}

void RecordIndex::relocate(const Location& original, const TableEntry& copy) {
  const SegmentInfo active = segments_.active();
  const std::lock_guard lock(mutex_);
  IndexEntry* const entry = live_entry_at(original);
  if (entry == nullptr) {  // a concurrent read failed and dropped the key
    unreadable_.push_back({IndexEntry::of(copy, active.index), active.sequence});
    return;
  }
  segments_.on_copied(entry->segment, record_bytes(entry->value_bytes, layout_.align));
  --entries_by_segment_[entry->segment];
  ++entries_by_segment_[active.index];
  entry->segment = active.index;
  entry->unit = copy.unit;
  entry->stamp = copy.stamp;
  ++moves_;
}

std::optional<Location> RecordIndex::drop_record(std::uint32_t segment, const TableEntry& record) noexcept {
  const std::lock_guard lock(mutex_);
  IndexEntry* const entry = keys_.find(record.kv_key());
  if (entry == nullptr || !entry->same_location(IndexEntry::of(record, segment))) return std::nullopt;
  const Location location = location_of(*entry);
  erase(*entry);
  return location;
}

void RecordIndex::drop_segment(std::uint32_t segment, std::span<const TableEntry> records) {
  for (const TableEntry& record : records) {
    const std::lock_guard lock(mutex_);  // locked per record, so that reads can run in between
    drop_if_in(segment, record.kv_key());
  }
  const std::lock_guard lock(mutex_);
  if (entries_by_segment_[segment] == 0) return;
  std::vector<nvme::KvKey> unlisted;
  keys_.walk({}, [&](const IndexEntry& entry) {
    if (entry.segment == segment) unlisted.push_back(entry.key);
    return true;
  });
  for (const auto& key : unlisted)
    drop_if_in(segment, key);
}

void RecordIndex::admit_in_bulk(std::span<const TableEntry> records,
                                std::vector<EvictionPolicy::Handle>& handles) {
  const std::uint32_t segment = segments_.active().index;
  const auto now = Clock::now();
  const std::lock_guard lock(mutex_);
  std::vector<nvme::KvKey> keys;
  while (!records.empty()) {
    const auto batch = records.first(std::min(kPrefetchKeys, records.size()));
    records = records.subspan(batch.size());
    keys.resize(batch.size());
    std::ranges::transform(batch, keys.begin(), &TableEntry::kv_key);
    policy_.prefetch(keys);
    for (const TableEntry& record : batch)
      handles.push_back(record.kind == RecordKind::value ? admit(record, segment, now)
                                                         : EvictionPolicy::kNone);
  }
}

void RecordIndex::end_recovery() noexcept {
  const std::lock_guard lock(mutex_);
  policy_.end_recovery();
}

Location RecordIndex::location_of(const IndexEntry& entry) const noexcept {
  const SegmentInfo segment = segments_.info(entry.segment);
  return {entry, segment.sequence, max_age_ != nullptr ? segment.scale.time_of(entry.stamp) : kUnknownTime};
}

bool RecordIndex::is_served(const IndexEntry* entry) const noexcept {
  if (entry == nullptr || !entry->live()) return false;
  return max_age_ == nullptr || max_age_->is_served(location_of(*entry).accepted);
}

// Returns null unless the key is live and still at `location`.
IndexEntry* RecordIndex::live_entry_at(const Location& location) noexcept {
  auto* const entry = keys_.find(location.entry.key);
  const bool unchanged = entry != nullptr && entry->live() && entry->same_location(location.entry) &&
                         segments_.info(entry->segment).sequence == location.sequence;
  return unchanged ? entry : nullptr;
}

// Counts a new record as live and adds it to the policy.
EvictionPolicy::Handle RecordIndex::admit(const TableEntry& record, std::uint32_t segment,
                                          TimePoint now) noexcept {
  const auto bytes = record_bytes(record.value_bytes, layout_.align);
  bytes_ += record.value_bytes;
  segments_.on_stored(bytes);
  ++entries_by_segment_[segment];
  // Charge a small value as capacity / max_keys bytes, so that a namespace that fills the index with small
  // values also uses up its fair share.
  const auto charge = std::max(bytes, std::min(layout_.total_capacity() / max_keys_, layout_.segment_bytes));
  return policy_.insert(record.kv_key(), record.lineage, static_cast<std::uint32_t>(charge), now);
}

// Counts a record as garbage after it has been removed from the eviction policy.
void RecordIndex::retire(IndexEntry& entry) noexcept {
  entry.handle = EvictionPolicy::kNone;
  bytes_ -= entry.value_bytes;
  segments_.on_retired(entry.segment, record_bytes(entry.value_bytes, layout_.align));
}

// Removes the entry from the index and the eviction policy. The reference `entry` is invalid afterwards.
void RecordIndex::erase(IndexEntry& entry) noexcept {
  if (entry.live()) {
    policy_.erase(entry.handle);
    retire(entry);
  }
  --entries_by_segment_[entry.segment];
  keys_.erase(nvme::KvKey(entry.key));
}

void RecordIndex::drop_if_in(std::uint32_t segment, const nvme::KvKey& key) noexcept {
  IndexEntry* const entry = keys_.find(key);
  if (entry == nullptr || entry->segment != segment) return;
  if (entry->live()) ++evictions_;
  erase(*entry);
}

}  // namespace akv::softcard
