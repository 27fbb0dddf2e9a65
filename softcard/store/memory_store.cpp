#include "softcard/store/memory_store.hpp"

#include <algorithm>
#include <condition_variable>
#include <utility>

namespace akv::softcard {
namespace {

constexpr std::uint64_t kSmallValueBytes = 2048;
constexpr std::uint64_t kMaxExpectedKeys = std::uint64_t{1} << 22U;

}  // namespace

MemoryStore::MemoryStore(std::uint64_t capacity, std::uint32_t max_value_bytes,
                         std::chrono::seconds share_timeout, std::chrono::seconds max_age)
    : max_age_(max_age.count() != 0 ? std::make_unique<MaxAge>(max_age) : nullptr),
      overhead_bytes_(kEntryOverheadBytes + (max_age_ ? kAgeOverheadBytes : 0)),
      capacity_(capacity),
      max_value_bytes_(static_cast<std::uint32_t>(std::min<std::uint64_t>(
          max_value_bytes, capacity > overhead_bytes_ ? capacity - overhead_bytes_ : 0))),
      policy_(std::min(capacity / kSmallValueBytes, kMaxExpectedKeys), share_timeout) {
  if (max_age_) expiry_ = std::jthread([this](const std::stop_token& stop) { run_expiry(stop); });
}

std::optional<std::uint32_t> MemoryStore::find(const nvme::KvKey& key) const {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  return is_served(found) ? std::optional(found->second.value.size) : std::nullopt;
}

bool MemoryStore::touch(const nvme::KvKey& key, EvictionPolicy::Use use) {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  if (!is_served(found)) return false;
  policy_.touch(found->second.handle, use, std::chrono::steady_clock::now());
  return true;
}

nvme::Status MemoryStore::put(const nvme::KvKey& key, Value value, std::uint8_t options) {
  if (value.size > max_value_bytes_) return nvme::kCapacityExceeded;
  Entries evicted;  // freed after unlocking, like the old value that is swapped into `value`
  const std::lock_guard lock(mutex_);
  const auto old = entries_.find(key);
  const auto status = check_store_options(is_served(old), options);
  if (status != nvme::kSuccess) return status;
  if (exceeds_share(value, policy_, capacity_)) return nvme::kKvInvalidValueSize;
  Entry& entry = entries_[key];
  if (entry.handle != EvictionPolicy::kNone) policy_.erase(entry.handle);
  if (max_age_) {
    if (value.accepted == kUnknownTime) value.accepted = max_age_->now();
    by_age_.erase({entry.value.accepted, key});
    by_age_.emplace(value.accepted, key);
  }
  bytes_ = bytes_ - entry.value.size + value.size;
  // Insert the value before evicting, so that its parent is no longer a leaf that could be evicted.
  const auto now = std::chrono::steady_clock::now();
  entry.handle = policy_.insert(key, read_lineage(value.view()),
                                static_cast<std::uint32_t>(value.size + overhead_bytes_), now);
  std::swap(entry.value, value);
  for (; used() > capacity_; ++evictions_)
    evicted.insert(extract(entries_.find(policy_.evict(now))));
  return nvme::kSuccess;
}

nvme::Status MemoryStore::get(const nvme::KvKey& key, Value& value) {
  const std::lock_guard lock(mutex_);
  const auto found = entries_.find(key);
  if (!is_served(found)) return nvme::kKvKeyDoesNotExist;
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
  for (auto entry = entries_.lower_bound(start); entry != entries_.end(); ++entry) {
    if (is_served(entry) && !visit(entry->first)) return;
  }
}

StoreStats MemoryStore::stats() const noexcept {
  const std::lock_guard lock(mutex_);
  return {.keys = entries_.size(),
          .bytes = bytes_,
          .capacity = capacity_,
          .evictions = evictions_,
          .index_bytes = policy_.memory_bytes(),
          .eviction_age = policy_.eviction_age(),
          .is_full = policy_.is_full(),
          .oldest = by_age_.empty() ? std::nullopt : std::optional(by_age_.begin()->first)};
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
  by_age_.erase({entry->second.value.accepted, entry->first});
  return entries_.extract(entry);
}

bool MemoryStore::is_served(Entries::const_iterator entry) const noexcept {
  return entry != entries_.end() && (!max_age_ || max_age_->is_served(entry->second.value.accepted));
}

// Returns false if no value has expired. Freeing the value wipes its buffer.
bool MemoryStore::remove_expired_value() {
  Entries::node_type removed;  // declared before the lock, so that it is freed after unlocking
  const std::lock_guard lock(mutex_);
  if (by_age_.empty() || max_age_->is_served(by_age_.begin()->first)) return false;
  const auto oldest = entries_.find(by_age_.begin()->second);
  policy_.erase(oldest->second.handle);
  removed = extract(oldest);
  return true;
}

void MemoryStore::run_expiry(const std::stop_token& stop) {
  std::mutex mutex;
  std::condition_variable_any stopped;
  std::unique_lock lock(mutex);
  while (!stopped.wait_for(lock, stop, max_age_->check_interval(), [&] { return stop.stop_requested(); })) {
    max_age_->renew_mark();
    while (!stop.stop_requested() && remove_expired_value()) {
    }
  }
}

}  // namespace akv::softcard
