// Touches the prefix of a growing dialog, so that the card does not evict it (docs/design/eviction.md).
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
  // Queues a Retrieve of the envelope for each block of `prefix` that was not transferred recently. An engine
  // that has a prefix in its own memory extends the chain without reading it, so a card with plain LRU
  // eviction would otherwise evict the first blocks.
  void refresh_prefix(const std::string& serial, const std::shared_ptr<const Keyspace>& keyspace,
                      std::span<const kv::EngineKey> prefix);

 private:
  struct Queue {
    std::shared_ptr<const Keyspace> keyspace;
    std::deque<kv::EngineKey> keys;
    std::unordered_set<std::uint64_t> hashes;  // of `keys`
  };
  // A queue exists while it has either a timer or one batch in flight.
  using Queues = std::map<std::pair<std::string, KeyspaceId>, Queue>;
  struct Transfer {
    std::uint16_t tag{0};
    std::uint16_t second{0};  // wraps around
  };

  [[nodiscard]] Queue& queue_for(const std::string& serial, const std::shared_ptr<const Keyspace>& keyspace);
  // Returns false if the queue is full.
  static bool push(Queue& queue, const kv::EngineKey& key, std::uint64_t hash);
  void send(Queues::iterator position);
  void send_later(Queues::iterator position);
  [[nodiscard]] Transfer transfer_now(std::uint64_t hash) const noexcept;

  const PlacementContext& context_;
  Queues queues_;
  // The time at which each block was last read or written, by placement_hash(). Collisions overwrite entries.
  std::vector<Transfer> transfers_;
};

}  // namespace akv::gateway
