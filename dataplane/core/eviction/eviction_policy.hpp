// Chooses the values that a full software card or memory tier evicts, by the rules in
// docs/internals/architecture.md#eviction. Performs no I/O and reads no clock.
//
// A namespace is active if it was used within the share timeout. Its fair share is the contents divided by
// the number of active namespaces. Among those, only the largest loses recently used values. No capacity is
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
#include <map>
#include <optional>
#include <set>
#include <span>
#include <tuple>
#include <vector>

#include "eviction/eviction_age.hpp"
#include "eviction/lineage.hpp"
#include "nvme/kv.hpp"

namespace akv {

inline constexpr std::chrono::seconds kDefaultShareTimeout = std::chrono::hours(24);

// The space that a namespace's values take, in the bytes that were passed to EvictionPolicy::insert().
struct NamespaceUsage {
  std::uint32_t id{0};
  std::uint64_t live_bytes{0};
  std::uint64_t retired_bytes{0};

  bool operator==(const NamespaceUsage&) const = default;
};

// Keeps each namespace's values as a forest of prefix trees. Not thread-safe. A half-updated tree cannot be
// used, so failure to allocate a node terminates the process.
class EvictionPolicy {
 public:
  using Time = std::chrono::steady_clock::time_point;
  // Identifies a value from insert() until erase() or evict() removes it.
  using Handle = std::uint32_t;
  static constexpr Handle kNone = ~Handle{0};
  // The values of namespaces beyond this limit are accounted to namespace 0.
  static constexpr std::size_t kMaxNamespaces = 256;

  enum class Use : std::uint8_t { lookup, read };
  // The treatment of values whose parent is absent.
  enum class Orphans : std::uint8_t { evict_first, keep };

  // `expected_keys` sets the size of the hash table. The table never grows, because rehashing would stall the
  // card. A namespace's fair share protects only the values that were used within `share_timeout`.
  EvictionPolicy(std::uint64_t expected_keys, std::chrono::seconds share_timeout,
                 Orphans orphans = Orphans::evict_first);

  // Adds a value that occupies `bytes` (> 0) of the card. `key` must not be present. The value's parent may
  // be inserted later.
  [[nodiscard]] Handle insert(const nvme::KvKey& key, const Lineage& lineage, std::uint32_t bytes,
                              Time now) noexcept;
  // Prefetches the hash chains that insert() will read for `keys`, so that the CPU cache misses overlap.
  void prefetch(std::span<const nvme::KvKey> keys);
  void touch(Handle handle, Use use, Time now) noexcept;
  void erase(Handle handle) noexcept { remove(handle, clock_); }
  // Removes the least valuable value and returns its key. Requires size() > 0.
  [[nodiscard]] nvme::KvKey evict(Time now) noexcept;
  // Retires the namespace's values that have another generation tag than `tag`, so that they are evicted
  // before all others. A retired generation is live again if it is used more than a minute later.
  void set_live_tag(std::uint32_t namespace_id, std::uint8_t tag, Time now) noexcept;
  // Records that the values inserted so far were recovered from the drives, so their last use is unknown.
  void end_recovery() noexcept { age_meter_.set_recovered(position(clock_, tie_break_)); }

  // Returns true if the namespace could keep `bytes` of new values among `room` bytes of contents, without
  // taking from the fair share of another namespace.
  [[nodiscard]] bool fits_share(std::uint32_t namespace_id, std::uint64_t bytes, std::uint64_t room,
                                Time now) const noexcept;
  // Hashes the ShortKey bytes of `key`, with a seed that no client knows.
  [[nodiscard]] static std::uint64_t hash(const nvme::KvKey& key) noexcept;

  [[nodiscard]] std::optional<EvictionAge> eviction_age() const noexcept { return age_meter_.age(); }
  [[nodiscard]] std::uint64_t size() const noexcept { return size_; }
  [[nodiscard]] std::uint64_t memory_bytes() const noexcept;
  // Returns the namespaces that have values, in ascending order of their ids.
  [[nodiscard]] std::vector<NamespaceUsage> usage() const;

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

  using Queue = std::set<std::tuple<std::uint64_t, std::uint32_t, Handle>>;  // last_use, tie_break, node
  // The values of a namespace that have the same generation tag. A value that was stored without a tag can
  // have children with one, so a generation may have no leaves.
  struct Generation {
    std::uint64_t bytes{0};
    std::optional<Time> retired_at;
    Queue leaves;
  };
  struct Namespace {
    std::uint64_t bytes{0};
    Time last_use{};
    std::map<std::uint8_t, Generation> generations;  // by tag; only generations that have values
    Queue placeholders;
  };
  struct Candidate {
    Handle handle{kNone};
    std::uint64_t age{0};  // the candidate with the highest age is evicted
  };

  // Converts a node's `last_use` and `tie_break` to a position for the age meter. Negates `tie_break`, which
  // decreases with each use, because positions must increase.
  [[nodiscard]] static EvictionAgeMeter::Position position(std::uint64_t clock,
                                                           std::uint32_t tie_break) noexcept {
    return {clock, 0U - tie_break};
  }
  // Returns the least recently used leaf of a retired generation, or kNone if there is none.
  [[nodiscard]] Handle oldest_retired_leaf() const noexcept;
  [[nodiscard]] static const Queue::value_type& oldest_leaf_of(const Namespace& space) noexcept;
  [[nodiscard]] Handle choose_victim(Time now) const noexcept;
  [[nodiscard]] Candidate candidate_of(const Namespace& space) const noexcept;
  // Returns the least recently used leaf, or a Candidate with kNone if that leaf was used within the share
  // timeout.
  [[nodiscard]] Candidate expired_leaf_of(const Namespace& space, Time now) const noexcept;
  static void record_use(Namespace& space, std::uint8_t tag, Time now);
  void stamp(Node& node) noexcept;
  void remove(Handle handle, std::uint64_t missing_since);

  void link(Handle child, const Lineage& lineage);
  void unlink(Handle child);
  void end_fragment_grace(Handle first_fragment);
  [[nodiscard]] bool may_form_cycle(Handle child, Handle parent) const noexcept;
  [[nodiscard]] Queue& queue_of(const Node& node);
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
  std::vector<Handle> buckets_;                    // by ShortKey; the size is a power of two
  std::map<std::uint32_t, Namespace> namespaces_;  // only namespaces that have values
  // The logical clock, which counts inserted bytes so that ages do not depend on the rate of traffic.
  std::uint64_t clock_{0};
  std::uint32_t tie_break_{0};
  std::uint64_t size_{0};
  std::uint64_t bytes_{0};
  EvictionAgeMeter age_meter_;
};

}  // namespace akv
