// Per-worker cache of hot blocks, kept in the part of shared_memory_size that sessions do not use.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "arena/budget.hpp"
#include "arena/cache_memory.hpp"
#include "arena/s3_fifo.hpp"
#include "base/clock.hpp"
#include "gateway/cache/block_id.hpp"
#include "gateway/protocol/counters.hpp"

namespace akv::gateway {

// Memory accounting shared by the caches of all workers.
struct CacheQuota {
  std::uint64_t limit{0};  // bytes per worker, in whole pages
  std::size_t workers{1};
  std::shared_ptr<arena::Budget> arena;  // session arenas, which take priority over caches
  std::atomic<std::uint64_t> used{0};    // bytes in all caches

  // Bytes that one worker's cache may use at the moment.
  [[nodiscard]] std::uint64_t available() const noexcept {
    return std::min(limit, (arena->limit() - arena->used()) / workers);
  }
};

// Blocks are copied into memory that clients cannot access and never change afterwards. Not thread-safe.
class ReadCache {
 public:
  using Slot = arena::S3Fifo::Slot;

  ReadCache(CacheQuota& quota, Counters& counters);
  ~ReadCache();
  ReadCache(const ReadCache&) = delete;
  ReadCache& operator=(const ReadCache&) = delete;

  // Finds a current copy and drops a stale or expired one. Does not count as an access.
  [[nodiscard]] std::optional<Slot> find(const BlockId& id, const Generations& generations, TimePoint now);
  [[nodiscard]] std::span<std::byte> bytes(Slot slot) const noexcept;
  void touch(Slot slot) noexcept { policy_.hit(slot); }

  // Allocates space that find() and trim() ignore until commit(). Returns nullopt if the block is too large.
  [[nodiscard]] std::optional<Slot> reserve(std::uint32_t length);
  // Publishes a reserved slot, replacing any block with the same id.
  void commit(Slot slot, const BlockId& id, std::uint64_t generation, TimePoint expires);
  // Frees a reserved slot.
  void cancel(Slot slot) { free_slot(slot); }

  // Evicts blocks until the cache fits its current quota.
  void trim();

 private:
  static constexpr Slot kNone = ~Slot{0};

  struct Block {
    BlockId id;
    std::uint64_t generation{0};
    TimePoint expires{};
    std::uint32_t first_page{0};
    std::uint32_t pages{0};
    std::uint32_t length{0};
    Slot next{kNone};  // hash chain
  };

  [[nodiscard]] Slot& bucket(const BlockId& id) noexcept {
    return buckets_[id.hash() & (buckets_.size() - 1)];
  }
  [[nodiscard]] std::optional<Slot> find_any(const BlockId& id) noexcept;
  [[nodiscard]] Slot allocate_slot();
  [[nodiscard]] std::optional<std::uint32_t> allocate_pages(std::uint32_t pages);
  [[nodiscard]] bool evict_one();
  void unlink(Slot slot) noexcept;
  void drop(Slot slot);
  void free_slot(Slot slot);
  void grow_buckets();

  CacheQuota& quota_;
  Counters& counters_;
  arena::CacheMemory memory_;
  arena::S3Fifo policy_;
  std::vector<Block> blocks_;
  std::vector<Slot> free_slots_;
  std::vector<Slot> buckets_;  // the size is a power of two
  std::uint64_t used_pages_{0};
};

}  // namespace akv::gateway
