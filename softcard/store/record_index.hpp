// The locations and the eviction order of a file card's records. Free of I/O.
#pragma once

#include <chrono>
#include <deque>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.hpp"
#include "softcard/store/eviction_policy.hpp"
#include "softcard/store/file_format.hpp"
#include "softcard/store/key_index.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

// Keeps the key index, the eviction policy and the segments' live bytes consistent. Thread-safe.
//
// A lack of memory for indexing a written record ends the process, because only recovery can make the index
// match the log again.
class RecordIndex {
 public:
  RecordIndex(const Superblock& layout, std::uint64_t max_keys, std::chrono::seconds share_timeout,
              SegmentManager& segments);

  // As in Store.
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const;
  [[nodiscard]] bool touch(const nvme::KvKey& key);
  void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const;
  [[nodiscard]] StoreStats stats() const noexcept;

  // Also finds an evicted record that is still in the log.
  [[nodiscard]] std::optional<Location> locate(const nvme::KvKey& key) const;
  // Returns true if `keys` more stay within max_keys.
  [[nodiscard]] bool has_space(std::size_t keys) const;

  // Indexes a record of the active segment. Returns the record that it supersedes, to be marked stale.
  [[nodiscard]] std::optional<Location> insert(const TableEntry& record) noexcept;
  // Counts a successful read as a use.
  void on_read(const Location& location) noexcept;
  // Drops a record that could not be read, and queues it to be marked stale. Returns false if it has been
  // moved or removed meanwhile, which explains the failure.
  [[nodiscard]] bool drop_unreadable(const Location& location);
  [[nodiscard]] std::optional<Location> first_unreadable() const;
  void pop_unreadable() noexcept;

  // Turns the least valuable record into garbage, if there is one.
  void evict() noexcept;
  // Points the key to a copy in the active segment, without changing its rank.
  void relocate(const Location& original, const TableEntry& copy);
  // Forgets every record of a segment. This is slow if `records` lacks some of them.
  void drop_segment(std::uint32_t segment, std::span<const TableEntry> records);

  // Recovery splits insert() in two, for keys that are absent. The first step takes records of the active
  // segment and appends one handle for each. The second takes entries with those handles, in any order.
  void admit_in_bulk(std::span<const TableEntry> records, std::vector<EvictionPolicy::Handle>& handles);
  // These two take no lock. Each shard of ShardedKeyIndex may have a thread that calls them, while no other
  // function runs.
  void insert_admitted(const IndexEntry& entry) { keys_.insert(entry); }
  [[nodiscard]] bool is_indexed(const nvme::KvKey& key) const noexcept { return keys_.find(key) != nullptr; }
  void end_recovery() noexcept;

 private:
  // These require mutex_.
  [[nodiscard]] IndexEntry* live_entry_at(const Location& location) noexcept;
  [[nodiscard]] EvictionPolicy::Handle admit(const TableEntry& record, std::uint32_t segment,
                                             TimePoint now) noexcept;
  void retire(IndexEntry& entry) noexcept;
  void erase(IndexEntry& entry) noexcept;
  void drop_if_in(std::uint32_t segment, const nvme::KvKey& key) noexcept;

  const Superblock layout_;
  const std::uint64_t max_keys_;
  SegmentManager& segments_;

  mutable std::mutex mutex_;  // guards the members below
  ShardedKeyIndex keys_;      // one shard for each drive
  EvictionPolicy policy_;
  std::vector<std::uint32_t> entries_by_segment_;  // including evicted ones
  std::deque<Location> unreadable_;
  std::uint64_t bytes_{0};
  std::uint64_t evictions_{0};
  std::uint64_t moves_{0};
};

}  // namespace akv::softcard
