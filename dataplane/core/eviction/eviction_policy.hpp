// Chooses the values that a full software card or memory tier evicts, by the rules in
// docs/internals/architecture.md#eviction. Performs no I/O and reads no clock.
//
// Of the values that were used within the share timeout, only those of the largest account of the largest
// namespace are evicted. The sizes thus converge to max-min fair shares on both levels, and no capacity is
// reserved.
//
// A recently stored orphan is exempt for a short time, because its parent may still be in flight. The memory
// tier does not evict orphans first, because their parents may be on a card or in the engine.
//
// A retired generation that is used again becomes live, so that a gateway with an outdated generation or
// another secret cannot displace the values that other gateways keep using.
//
// A card saves neither access times nor evictions. After a restart, it orders the values by their position in
// its log.
#pragma once

#include <chrono>
#include <cstdint>
#include <deque>
#include <optional>
#include <span>
#include <vector>

#include "eviction/eviction_age.hpp"
#include "eviction/lineage.hpp"
#include "eviction/shares.hpp"
#include "nvme/kv.hpp"

namespace akv {

inline constexpr std::chrono::seconds kDefaultShareTimeout = std::chrono::hours(24);

// Keeps each account's values as a forest of prefix trees. Not thread-safe. A half-updated tree cannot be
// used, so failure to allocate a node terminates the process.
class EvictionPolicy {
 public:
  using Time = std::chrono::steady_clock::time_point;
  // Identifies a value from insert() until erase() or evict() removes it.
  using Handle = std::uint32_t;
  static constexpr Handle kNone = ~Handle{0};

  enum class Use : std::uint8_t { lookup, read };
  // The treatment of values whose parent is absent.
  enum class Orphans : std::uint8_t { evict_first, keep };

  // `expected_keys` sets the size of the hash table. The table never grows, because rehashing would stall the
  // card. A namespace's fair share protects only the values that were used within `share_timeout`.
  EvictionPolicy(std::uint64_t expected_keys, std::chrono::seconds share_timeout,
                 Orphans orphans = Orphans::evict_first);

  // Adds a value that occupies `bytes` (> 0) of the card. `key` must not be present. The value's parent may
  // be inserted later. The values of ids beyond nvme::kMaxCacheNamespaces are accounted to id 0.
  [[nodiscard]] Handle insert(const nvme::KvKey& key, const Lineage& lineage, std::uint32_t bytes,
                              Time now) noexcept;
  // Prefetches the hash chains that insert() will read for `keys`, so that the CPU cache misses overlap.
  void prefetch(std::span<const nvme::KvKey> keys);
  void touch(Handle handle, Use use, Time now) noexcept;
  void erase(Handle handle) noexcept { remove(handle, clock_); }
  // Removes the least valuable value and returns its key. Requires size() > 0.
  [[nodiscard]] nvme::KvKey evict(Time now) noexcept;
  // Applies a gateway's notice, which may arrive before or after the values. Retires the id's values that
  // have another generation tag than the live one, so that they are evicted before all others. A retired
  // generation is live again if it is used more than a minute later. Returns false if the id cannot get an
  // account now.
  bool announce(const nvme::NamespaceState& state, Time now) noexcept {
    shares_.announce(state, now);
    return shares_.has_room_for(state.id);
  }
  // Records that the values inserted so far were recovered from the drives, so their last use is unknown.
  void end_recovery() noexcept { age_meter_.set_recovered(position(clock_, tie_break_)); }
  // Records that the card has no room for more than its present values. evict() implies this.
  void mark_full() noexcept { full_bytes_ = bytes_; }
  // Returns true if the card has run out of room, and no clear, deletion or expiry has made room since. The
  // card's capacity cannot tell this, because headers, padding and garbage take a varying part of it.
  [[nodiscard]] bool is_full() const noexcept;

  // Returns true if the namespace or tenant could keep `bytes` of new values among `room` bytes of contents,
  // without taking from the fair share of another.
  [[nodiscard]] bool fits_share(std::uint32_t namespace_id, std::uint64_t bytes, std::uint64_t room,
                                Time now) const noexcept {
    return shares_.fits(namespace_id, bytes, room, now - share_timeout_);
  }
  // Hashes the ShortKey bytes of `key`, with a seed that no client knows.
  [[nodiscard]] static std::uint64_t hash(const nvme::KvKey& key) noexcept;

  [[nodiscard]] std::optional<EvictionAge> eviction_age() const noexcept { return age_meter_.age(); }
  [[nodiscard]] std::uint64_t size() const noexcept { return size_; }
  [[nodiscard]] std::uint64_t memory_bytes() const noexcept;
  [[nodiscard]] const Shares& shares() const noexcept { return shares_; }

 private:
  struct Node {
    nvme::KvKey key;              // a placeholder has only the ShortKey bytes
    bool placeholder : 1 {true};  // the node represents an absent value that has children on the card
    bool hashed : 1 {false};  // the node is in the hash table; false if another node has the same ShortKey
    bool trailing : 1 {false};
    bool later_fragment : 1 {false};
    std::uint8_t generation_tag{0};
    std::uint32_t namespace_id{0};
    std::uint64_t last_use{0};  // a value of clock_
    std::uint32_t tie_break{0};
    std::uint32_t bytes{0};
    Handle parent{kNone};
    Handle first_child{kNone};
    Handle next_sibling{kNone};
    Handle previous_sibling{kNone};
    Handle next{kNone};  // next node in the hash bucket or in the free list

    [[nodiscard]] bool queued() const noexcept { return placeholder || first_child == kNone; }
  };
  static_assert(sizeof(Node) == 64);

  // Converts a node's `last_use` and `tie_break` to a position for the age meter. Negates `tie_break`, which
  // decreases with each use, because positions must increase.
  [[nodiscard]] static EvictionAgeMeter::Position position(std::uint64_t clock,
                                                           std::uint32_t tie_break) noexcept {
    return {clock, 0U - tie_break};
  }
  [[nodiscard]] Handle choose_victim(Time now) const noexcept;
  // Returns an orphan whose grace period has ended, or kNone.
  [[nodiscard]] Handle orphan_of(const Account& account) const noexcept;
  void stamp(Node& node) noexcept;
  void remove(Handle handle, std::uint64_t missing_since);

  void link(Handle child, const Lineage& lineage);
  void unlink(Handle child);
  void end_fragment_grace(Handle first_fragment);
  [[nodiscard]] bool may_form_cycle(Handle child, Handle parent) const noexcept;
  [[nodiscard]] Account::Queue& queue_of(const Node& node);
  // Call dequeue() before changing a node's placeholder flag, last use or children, and enqueue() afterwards.
  void dequeue(Handle handle);
  void enqueue(Handle handle);

  [[nodiscard]] Handle& bucket(const nvme::KvKey& key) noexcept;
  [[nodiscard]] Handle find(const nvme::KvKey& key, std::uint32_t namespace_id) noexcept;
  [[nodiscard]] Handle allocate(const nvme::KvKey& key, std::uint32_t namespace_id, bool hashed);
  void release(Handle handle) noexcept;

  std::chrono::seconds share_timeout_;
  Orphans orphans_;
  std::deque<Node> nodes_;
  Handle free_{kNone};
  std::vector<Handle> buckets_;  // by ShortKey; the size is a power of two
  Shares shares_;
  // The logical clock, which counts inserted bytes so that ages do not depend on the rate of traffic.
  std::uint64_t clock_{0};
  std::uint32_t tie_break_{0};
  std::uint64_t size_{0};
  std::uint64_t bytes_{0};
  // The peak of bytes_ since the last mark_full(), or 0 before the first.
  std::uint64_t full_bytes_{0};
  std::uint64_t queued_{0};  // nodes in the accounts' queues
  EvictionAgeMeter age_meter_;
};

}  // namespace akv
