// Keeps a card from evicting blocks that are in use but are not read from that card, by touching those blocks
// (docs/internals/architecture.md#eviction).
#pragma once

#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <span>
#include <string>
#include <unordered_set>
#include <utility>
#include <vector>

#include "gateway/placement/context.hpp"

namespace akv::gateway {

// Each worker has its own PrefixRefresher, which sends commands in the background and ignores their results.
// Not thread-safe.
class PrefixRefresher {
 public:
  explicit PrefixRefresher(const PlacementContext& context);

  // Records the time at which a finished batch read or wrote its blocks.
  void observe(const Batch& batch);
  // Refreshes each block of `prefix` that was not transferred recently on the card in `slot`. An engine
  // that has a prefix in its own memory extends the chain without reading it, so a card with plain LRU
  // eviction would otherwise evict the first blocks.
  void refresh_prefix(const UsableCards& cards, Slot slot, const std::shared_ptr<const Keyspace>& keyspace,
                      std::span<const kv::EngineKey> prefix);
  // Refreshes blocks that a request found in the memory tier, on the cards that LocationHints suggests. A
  // software card learns of every use, because a small card can evict a block within seconds.
  void refresh_memory_hits(const UsableCards& cards, const std::shared_ptr<const Keyspace>& keyspace,
                           std::span<const kv::EngineKey> keys);

 private:
  struct Queue {
    std::shared_ptr<const Keyspace> keyspace;
    bool is_software{false};
    std::deque<kv::EngineKey> keys;
    std::unordered_set<std::uint64_t> hashes;  // of `keys`
  };
  // A queue exists while it has either a timer or one batch in flight.
  using Queues = std::map<std::pair<std::string, KeyspaceId>, Queue>;
  struct Transfer {
    std::uint16_t tag{0};
    std::uint16_t second{0};  // wraps around
  };

  // Queues the key unless it was transferred recently. Returns false if the queue is full.
  bool push_if_due(const UsableCards& cards, Slot slot, const std::shared_ptr<const Keyspace>& keyspace,
                   const kv::EngineKey& key);
  [[nodiscard]] Queue& queue_for(const UsableCards& cards, Slot slot,
                                 const std::shared_ptr<const Keyspace>& keyspace);
  // Returns false if the queue is full.
  bool push(Queue& queue, const kv::EngineKey& key, std::uint64_t hash);
  void send(Queues::iterator position);
  void send_later(Queues::iterator position);
  [[nodiscard]] Transfer transfer_now(std::uint64_t hash) const noexcept;

  const PlacementContext& context_;
  Queues queues_;
  std::size_t queued_keys_{0};
  // The time at which each block was last read or written, by placement_hash(). Collisions overwrite entries.
  std::vector<Transfer> transfers_;
};

}  // namespace akv::gateway
