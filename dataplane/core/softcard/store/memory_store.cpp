#include "softcard/store/memory_store.hpp"

#include <algorithm>
#include <utility>

namespace akv::softcard {

MemoryStore::MemoryStore(std::uint64_t capacity, std::uint32_t max_value_bytes)
    : capacity_(capacity),
      max_value_bytes_(static_cast<std::uint32_t>(std::min<std::uint64_t>(
          max_value_bytes, capacity > kEntryOverheadBytes ? capacity - kEntryOverheadBytes : 0))) {}

std::optional<std::uint32_t> MemoryStore::find(const nvme::KvKey& key) const {
  const auto found = entries_.find(key);
  return found == entries_.end() ? std::nullopt : std::optional(found->second.value.size);
}

nvme::Status MemoryStore::put(const nvme::KvKey& key, Value value, std::uint8_t options) {
  if (value.size > max_value_bytes_) return nvme::kCapacityExceeded;
  const auto old = entries_.find(key);
  const auto status = check_store_options(old != entries_.end(), options);
  if (status != nvme::kSuccess) return status;
  if (old != entries_.end()) erase(old);
  while (used() + value.size + kEntryOverheadBytes > capacity_)
    evict_one();
  bytes_ += value.size;
  const auto position = order_.insert(order_.end(), key);
  entries_.emplace(key, Entry{.value = std::move(value), .position = position});
  return nvme::kSuccess;
}

nvme::Status MemoryStore::get(const nvme::KvKey& key, Value& value) {
  const auto found = entries_.find(key);
  if (found == entries_.end()) return nvme::kKvKeyDoesNotExist;
  if (found->second.frequency < kMaxFrequency) ++found->second.frequency;
  value = found->second.value;
  return nvme::kSuccess;
}

nvme::Status MemoryStore::remove(const nvme::KvKey& key) {
  const auto found = entries_.find(key);
  if (found == entries_.end()) return nvme::kKvKeyDoesNotExist;
  erase(found);
  return nvme::kSuccess;
}

void MemoryStore::walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const {
  for (auto entry = entries_.lower_bound(start); entry != entries_.end() && visit(entry->first); ++entry) {
  }
}

StoreStats MemoryStore::stats() const noexcept {
  return {.keys = entries_.size(),
          .bytes = bytes_,
          .capacity = capacity_,
          .evictions = evictions_,
          .moves = moves_};
}

void MemoryStore::erase(Entries::iterator entry) {
  bytes_ -= entry->second.value.size;
  order_.erase(entry->second.position);
  entries_.erase(entry);
}

// The loop terminates because each reinsertion decrements a frequency.
void MemoryStore::evict_one() {
  auto oldest = entries_.find(order_.front());
  while (oldest->second.frequency > 0) {
    --oldest->second.frequency;
    ++moves_;
    order_.splice(order_.end(), order_, order_.begin());
    oldest = entries_.find(order_.front());
  }
  erase(oldest);
  ++evictions_;
}

}  // namespace akv::softcard
