#include "gateway/cache/read_cache.hpp"

#include <algorithm>
#include <utility>

namespace akv::gateway {
namespace {

using arena::kPageBytes;

constexpr std::uint64_t kMinBlocks = 8;  // a block may fill at most an eighth of the cache
constexpr int kMaxEvictions = 256;       // per insertion, to bound its latency
constexpr std::size_t kMinBuckets = 64;

}  // namespace

ReadCache::ReadCache(CacheQuota& quota, Counters& counters)
    : quota_(quota),
      counters_(counters),
      memory_(quota.limit),
      policy_(memory_.pages()),
      buckets_(kMinBuckets, kNone) {}

ReadCache::~ReadCache() {
  quota_.used.fetch_sub(used_pages_ * kPageBytes, std::memory_order_relaxed);
}

std::optional<ReadCache::Slot> ReadCache::find_any(const BlockId& id) noexcept {
  for (Slot slot = bucket(id); slot != kNone; slot = blocks_[slot].next) {
    if (blocks_[slot].id == id) return slot;
  }
  return std::nullopt;
}

std::optional<ReadCache::Slot> ReadCache::find(const BlockId& id, const Generations& generations,
                                               TimePoint now) {
  const auto slot = find_any(id);
  if (!slot) return slot;
  const Block& block = blocks_[*slot];
  if (now < block.expires && generations.current(id.key_hash) == block.generation) return slot;
  counters_.add(Counter::cache_stale);
  drop(*slot);
  return std::nullopt;
}

std::span<std::byte> ReadCache::bytes(Slot slot) const noexcept {
  return memory_.bytes(blocks_[slot].first_page, blocks_[slot].length);
}

std::optional<ReadCache::Slot> ReadCache::reserve(std::uint32_t length) {
  const auto pages = static_cast<std::uint32_t>((std::uint64_t{length} + kPageBytes - 1) / kPageBytes);
  const std::uint64_t capacity = quota_.available() / kPageBytes;
  if (pages > capacity / kMinBlocks) return std::nullopt;
  policy_.set_capacity(capacity);
  const auto first = allocate_pages(pages);
  if (!first) return std::nullopt;
  const Slot slot = allocate_slot();
  blocks_[slot] = {};
  blocks_[slot].first_page = *first;
  blocks_[slot].pages = pages;
  blocks_[slot].length = length;
  used_pages_ += pages;
  quota_.used.fetch_add(std::uint64_t{pages} * kPageBytes, std::memory_order_relaxed);
  return slot;
}

std::optional<std::uint32_t> ReadCache::allocate_pages(std::uint32_t pages) {
  const std::uint64_t capacity = quota_.available() / kPageBytes;
  for (int evictions = 0; evictions < kMaxEvictions; ++evictions) {
    if (used_pages_ + pages <= capacity) {
      if (const auto first = memory_.allocate(pages)) return first;
    }
    if (!evict_one()) return std::nullopt;
  }
  return std::nullopt;
}

bool ReadCache::evict_one() {
  const auto slot = policy_.evict();
  if (!slot) return false;
  counters_.add(Counter::cache_evictions);
  unlink(*slot);
  free_slot(*slot);
  return true;
}

ReadCache::Slot ReadCache::allocate_slot() {
  if (free_slots_.empty()) {
    blocks_.emplace_back();
    return static_cast<Slot>(blocks_.size() - 1);
  }
  const Slot slot = free_slots_.back();
  free_slots_.pop_back();
  return slot;
}

void ReadCache::commit(Slot slot, const BlockId& id, std::uint64_t generation, TimePoint expires) {
  if (const auto existing = find_any(id)) drop(*existing);
  if (policy_.size() == buckets_.size()) grow_buckets();
  Block& block = blocks_[slot];
  block.id = id;
  block.generation = generation;
  block.expires = expires;
  block.next = std::exchange(bucket(id), slot);
  policy_.insert(slot, id.hash(), block.pages);
  counters_.add(Counter::cache_fills);
  // The quota may have shrunk since reserve().
  if (used_pages_ * kPageBytes > quota_.available()) trim();
}

void ReadCache::drop(Slot slot) {
  policy_.erase(slot);
  unlink(slot);
  free_slot(slot);
}

void ReadCache::unlink(Slot slot) noexcept {
  Slot* link = &bucket(blocks_[slot].id);
  while (*link != slot)
    link = &blocks_[*link].next;
  *link = blocks_[slot].next;
}

void ReadCache::free_slot(Slot slot) {
  const Block& block = blocks_[slot];
  // Keep freed pages resident for the next block, unless sessions need the memory.
  if (quota_.available() < quota_.limit) memory_.release(block.first_page, block.pages);
  memory_.free(block.first_page, block.pages);
  used_pages_ -= block.pages;
  quota_.used.fetch_sub(std::uint64_t{block.pages} * kPageBytes, std::memory_order_relaxed);
  free_slots_.push_back(slot);
}

void ReadCache::grow_buckets() {
  const auto old = std::exchange(buckets_, std::vector<Slot>(2 * buckets_.size(), kNone));
  for (Slot head : old) {
    while (head != kNone) {
      const Slot next = blocks_[head].next;
      blocks_[head].next = std::exchange(bucket(blocks_[head].id), head);
      head = next;
    }
  }
}

void ReadCache::trim() {
  const std::uint64_t capacity = quota_.available() / kPageBytes;
  policy_.set_capacity(capacity);
  if (used_pages_ <= capacity) return;
  while (used_pages_ > capacity && evict_one()) {
  }
  memory_.release_free();
}

}  // namespace akv::gateway
