// Compact ordered index for FileStore: a map of sorted leaf blocks, each with up to 127 entries of 36 bytes.
#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <vector>

#include "eviction/eviction_policy.hpp"
#include "nvme/kv.hpp"
#include "softcard/store/file_format.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

// A record's location. Eviction writes nothing to the drives, so an evicted record keeps its entry until its
// segment is freed. A later Store or Delete of the key needs the entry to mark the record as stale. Otherwise
// a restart would restore the old value.
struct IndexEntry {
  nvme::KvKey key;
  std::uint16_t stamp{0};  // see StampScale
  EvictionPolicy::Handle handle{EvictionPolicy::kNone};
  std::uint32_t segment{0};
  std::uint32_t unit{0};  // offset of the record in its segment, in units of kRecordAlign bytes
  std::uint32_t value_bytes{0};

  [[nodiscard]] static IndexEntry of(const TableEntry& record, std::uint32_t segment) noexcept {
    return {.key = record.kv_key(),
            .stamp = record.stamp,
            .segment = segment,
            .unit = record.unit,
            .value_bytes = record.value_bytes};
  }
  [[nodiscard]] std::uint64_t offset() const noexcept { return unit * kRecordAlign; }
  [[nodiscard]] bool live() const noexcept { return handle != EvictionPolicy::kNone; }
  [[nodiscard]] bool same_location(const IndexEntry& other) const noexcept {
    return segment == other.segment && unit == other.unit;
  }
};
static_assert(sizeof(IndexEntry) == 36);

// A copy of an entry that is used without the index's lock. The sequence number detects reuse of the segment.
struct Location {
  IndexEntry entry;
  std::uint64_t sequence{0};
  CardTime accepted{kUnknownTime};
};

class KeyIndex {
 public:
  KeyIndex();

  // Returns null if absent. The pointer is valid until the next insert() or erase().
  [[nodiscard]] IndexEntry* find(const nvme::KvKey& key) noexcept;
  [[nodiscard]] const IndexEntry* find(const nvme::KvKey& key) const noexcept;
  // Requires that the key is absent. The reference is valid until the next insert() or erase().
  IndexEntry& insert(const IndexEntry& entry);
  void erase(const nvme::KvKey& key) noexcept;
  [[nodiscard]] std::uint64_t size() const noexcept { return size_; }
  // Visits entries with key >= `start` in order until `visit` returns false. Returns false if `visit` stopped
  // the walk.
  bool walk(const nvme::KvKey& start, const std::function<bool(const IndexEntry&)>& visit) const;
  [[nodiscard]] std::uint64_t memory_bytes() const noexcept;

 private:
  static constexpr std::size_t kBlockEntries = 127;
  struct Block {
    std::size_t count{0};
    std::array<IndexEntry, kBlockEntries> entries;
  };
  // Keyed by a lower bound of each block's keys. The first block uses the empty key.
  using Blocks = std::map<nvme::KvKey, std::unique_ptr<Block>, KeyOrder>;

  [[nodiscard]] Blocks::const_iterator block_of(const nvme::KvKey& key) const noexcept;
  [[nodiscard]] static std::size_t position_in(const Block& block, const nvme::KvKey& key) noexcept;
  void split(Block& block);
  void merge_neighbors(Blocks::const_iterator block);

  Blocks blocks_;
  std::uint64_t size_{0};
};

// An index that is split by key range into KeyIndex shards, so that recovery can fill the shards in parallel.
// Different shards may be used by different threads. The gateway's keys are hashes, so they spread evenly.
class ShardedKeyIndex {
 public:
  explicit ShardedKeyIndex(std::size_t shards) : shards_(shards) {}

  [[nodiscard]] static std::size_t shard_of(const nvme::KvKey& key, std::size_t shards) noexcept {
    return std::to_integer<std::size_t>(key.bytes[0]) * shards >> 8U;
  }

  // These methods behave like the KeyIndex methods of the same names.
  [[nodiscard]] IndexEntry* find(const nvme::KvKey& key) noexcept { return shards_[shard_of(key)].find(key); }
  [[nodiscard]] const IndexEntry* find(const nvme::KvKey& key) const noexcept {
    return shards_[shard_of(key)].find(key);
  }
  void insert(const IndexEntry& entry) { shards_[shard_of(entry.key)].insert(entry); }
  void erase(const nvme::KvKey& key) noexcept { shards_[shard_of(key)].erase(key); }
  [[nodiscard]] std::uint64_t size() const noexcept;
  void walk(const nvme::KvKey& start, const std::function<bool(const IndexEntry&)>& visit) const;
  [[nodiscard]] std::uint64_t memory_bytes() const noexcept;

 private:
  [[nodiscard]] std::size_t shard_of(const nvme::KvKey& key) const noexcept {
    return shard_of(key, shards_.size());
  }

  // Each shard has its own cache line, to avoid false sharing.
  struct alignas(64) Shard : KeyIndex {};
  std::vector<Shard> shards_;
};

}  // namespace akv::softcard
