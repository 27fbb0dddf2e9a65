#include "softcard/store/memory_store.hpp"

#include <algorithm>
#include <utility>

namespace akv::softcard {
namespace {

constexpr std::uint64_t kSmallValueBytes = 2048;
constexpr std::uint64_t kMaxExpectedKeys = std::uint64_t{1} << 22U;

}  // namespace

MemoryStore::MemoryStore(std::uint64_t capacity, std::uint32_t max_value_bytes,
                         std::chrono::seconds share_timeout)
    : capacity_(capacity),
      max_value_bytes_(static_cast<std::uint32_t>(std::min<std::uint64_t>(
          max_value_bytes, capacity > kEntryOverheadBytes ? capacity - kEntryOverheadBytes : 0))),
      policy_(std::min(capacity / kSmallValueBytes, kMaxExpectedKeys), share_timeout) {}

std::optional<std::uint32_t> MemoryStore::find(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  return found == entries_.end() ? std::nullopt : std::optional(found->second.value.size);
}

bool MemoryStore::touch(const nvme::KvKey& key, EvictionPolicy::Use use) {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  if (found == entries_.end()) return false;
  policy_.touch(found->second.handle, use, std::chrono::steady_clock::now());
  return true;
}

nvme::Status MemoryStore::put(const nvme::KvKey& key, Value value, std::uint8_t options) {
  if (value.size > max_value_bytes_) return nvme::kCapacityExceeded;
  Entries evicted;  // freed after unlocking, like the old value that is swapped into `value`
  const std::lock_guard lock(mutex_);
  const auto old = entries_.find(key);
  const auto status = check_store_options(old != entries_.end(), options);
  if (status != nvme::kSuccess) return status;
  if (exceeds_share(value, policy_, capacity_)) return nvme::kKvInvalidValueSize;
  Entry& entry = entries_[key];
  if (entry.handle != EvictionPolicy::kNone) policy_.erase(entry.handle);
  bytes_ = bytes_ - entry.value.size + value.size;
  // Insert the value before evicting, so that its parent is no longer a leaf that could be evicted.
  const auto now = std::chrono::steady_clock::now();
  entry.handle = policy_.insert(key, read_lineage(value.view()),
                                static_cast<std::uint32_t>(value.size + kEntryOverheadBytes), now);
  std::swap(entry.value, value);
  for (; used() > capacity_; ++evictions_)
    evicted.insert(extract(entries_.find(policy_.evict(now))));
  return nvme::kSuccess;
}

nvme::Status MemoryStore::get(const nvme::KvKey& key, Value& value) {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  if (found == entries_.end()) return nvme::kKvKeyDoesNotExist;
  policy_.touch(found->second.handle, EvictionPolicy::Use::read, std::chrono::steady_clock::now());
  value = found->second.value;
  return nvme::kSuccess;
}

nvme::Status MemoryStore::remove(const nvme::KvKey& key) {
  Entries::node_type removed;  // declared before the lock, so that it is freed after unlocking
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  if (found == entries_.end()) return nvme::kKvKeyDoesNotExist;
  policy_.erase(found->second.handle);
  removed = extract(found);
  return nvme::kSuccess;
}

void MemoryStore::walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const {
  const std::lock_guard lock(mutex_);
  for (auto entry = entries_.lower_bound(start); entry != entries_.end() && visit(entry->first); ++entry) {
  }
}

StoreStats MemoryStore::stats() const noexcept {
  const std::lock_guard lock(mutex_);
  return {.keys = entries_.size(),
          .bytes = bytes_,
          .capacity = capacity_,
          .evictions = evictions_,
          .index_bytes = policy_.memory_bytes(),
          .eviction_age = policy_.eviction_age()};
}

std::vector<NamespaceUsage> MemoryStore::usage(std::uint32_t first_id, std::size_t limit) const {
  const std::lock_guard lock(mutex_);
  return policy_.shares().usage(first_id, limit);
}

bool MemoryStore::announce(const nvme::NamespaceState& state) {
  const std::lock_guard lock(mutex_);
  return policy_.announce(state, std::chrono::steady_clock::now());
}

MemoryStore::Entries::node_type MemoryStore::extract(Entries::iterator entry) {
  bytes_ -= entry->second.value.size;
  return entries_.extract(entry);
}

}  // namespace akv::softcard
