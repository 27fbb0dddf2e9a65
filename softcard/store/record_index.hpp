// The locations and the eviction order of a file card's records. Performs no I/O.
#pragma once

#include <chrono>
#include <deque>
#include <mutex>
#include <optional>
#include <span>
#include <vector>

#include "base/clock.hpp"
#include "eviction/eviction_policy.hpp"
#include "softcard/store/file_format.hpp"
#include "softcard/store/key_index.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

// Keeps the key index, the eviction policy and the segments' live bytes consistent. Thread-safe.
//
// Running out of memory while indexing a written record terminates the process, because only recovery can
// make the index match the log again.
class RecordIndex {
 public:
  RecordIndex(const Superblock& layout, std::uint64_t max_keys, std::chrono::seconds share_timeout,
              SegmentManager& segments, const MaxAge* max_age = nullptr);

  // These six methods behave like the Store methods of the same names.
  [[nodiscard]] std::optional<std::uint32_t> find(const nvme::KvKey& key) const;
  [[nodiscard]] bool touch(const nvme::KvKey& key, EvictionPolicy::Use use);
  void walk(const nvme::KvKey& start, const std::function<bool(const nvme::KvKey&)>& visit) const;
  [[nodiscard]] StoreStats stats() const noexcept;
  [[nodiscard]] std::vector<NamespaceUsage> usage(std::uint32_t first_id, std::size_t limit) const;
  [[nodiscard]] bool announce(const nvme::NamespaceState& state);

  // Returns the location of the key's record. Unlike find(), this also finds an evicted record that is still
  // in the log.
  [[nodiscard]] std::optional<Location> locate(const nvme::KvKey& key) const;
  // Like locate(), but only for a live record that has not expired.
  [[nodiscard]] std::optional<Location> locate_served(const nvme::KvKey& key) const;
  // See softcard::exceeds_share().
  [[nodiscard]] bool exceeds_share(const Value& value) const;
  // Returns true if `keys` additional keys fit within max_keys.
  [[nodiscard]] bool has_space(std::size_t keys) const;

  // Indexes a record of the active segment. Returns the superseded record, if any, which the caller must mark
  // as stale.
  [[nodiscard]] std::optional<Location> insert(const TableEntry& record) noexcept;
  // Records a successful read in the eviction policy.
  void on_read(const Location& location) noexcept;
  // Removes a record that could not be read, and queues it to be marked stale. Returns false if the record
  // was moved or removed during the read, in which case the failure does not indicate corruption.
  [[nodiscard]] bool drop_unreadable(const Location& location);
  // first_unreadable() returns the oldest record that is queued to be marked stale, and pop_unreadable()
  // dequeues it.
  [[nodiscard]] std::optional<Location> first_unreadable() const;
  void pop_unreadable() noexcept;

  // Evicts the record that the policy chooses, if any. The record stays in the log as garbage.
  void evict() noexcept;
  // See EvictionPolicy::mark_full().
  void mark_full() noexcept;
  // Points the key to a copy in the active segment, without changing the eviction order.
  void relocate(const Location& original, const TableEntry& copy);
  // Removes an expired record of a segment, and returns its location if it was in the index.
  std::optional<Location> drop_record(std::uint32_t segment, const TableEntry& record) noexcept;
  // Removes every record of a segment from the index. If `records` is incomplete, this scans the whole index.
  void drop_segment(std::uint32_t segment, std::span<const TableEntry> records);

  // Recovery inserts new keys in two steps. First, admit_in_bulk() adds records of the active segment to the
  // eviction policy, and appends one handle per record to `handles`. Then insert_admitted() adds entries with
  // those handles to the key index, in any order.
  void admit_in_bulk(std::span<const TableEntry> records, std::vector<EvictionPolicy::Handle>& handles);
  // insert_admitted() and is_indexed() take no lock. One thread per shard of ShardedKeyIndex may call them,
  // provided that no other method runs meanwhile.
  void insert_admitted(const IndexEntry& entry) { keys_.insert(entry); }
  [[nodiscard]] bool is_indexed(const nvme::KvKey& key) const noexcept { return keys_.find(key) != nullptr; }
  void end_recovery() noexcept;

 private:
  // The caller of these methods must hold mutex_.
  [[nodiscard]] Location location_of(const IndexEntry& entry) const noexcept;
  [[nodiscard]] bool is_served(const IndexEntry* entry) const noexcept;
  [[nodiscard]] IndexEntry* live_entry_at(const Location& location) noexcept;
  [[nodiscard]] EvictionPolicy::Handle admit(const TableEntry& record, std::uint32_t segment,
                                             TimePoint now) noexcept;
  void retire(IndexEntry& entry) noexcept;
  void erase(IndexEntry& entry) noexcept;
  void drop_if_in(std::uint32_t segment, const nvme::KvKey& key) noexcept;

  const Superblock layout_;
  const std::uint64_t max_keys_;
  SegmentManager& segments_;
  const MaxAge* const max_age_;  // null without a limit

  mutable std::mutex mutex_;  // guards the members below
  ShardedKeyIndex keys_;      // one shard for each drive
  EvictionPolicy policy_;
  std::vector<std::uint32_t> entries_by_segment_;  // number of index entries, including evicted records
  std::deque<Location> unreadable_;
  std::uint64_t bytes_{0};
  std::uint64_t evictions_{0};
  std::uint64_t moves_{0};
};

}  // namespace akv::softcard
