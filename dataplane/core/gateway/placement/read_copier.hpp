// Stores the values that GETs have read from other servers on this server's cards, in the background
// (docs/internals/architecture.md#placement).
//
// A value waits in the memory tier, or else on the heap. Its checksum is verified again before the write, so
// a client that overwrites its buffer cannot cause a wrong block. Copies yield to the clients' requests, and
// are shed if too many wait. The next GET then copies the remainder of the hit.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <vector>

#include "gateway/placement/fanout.hpp"

namespace akv::gateway {

// Each worker has its own ReadCopier, for the requests of its sessions. The copier writes one batch at a
// time, in prompt order, because a full card evicts a block whose parent is missing. A failed copy is not
// retried.
class ReadCopier {
 public:
  struct Value {
    std::shared_ptr<const Keyspace> keyspace;
    kv::EngineKey key;
    kv::Link link;
    std::shared_ptr<ValueCopy> copy;
    TimePoint read_at;
  };

  // `pending` counts the unfinished copies of all workers.
  ReadCopier(const PlacementContext& context, std::atomic<std::uint64_t>& pending);

  // Queues a verified value, if its copy is pending.
  void add(const Value& value);

 private:
  void start_batch();
  void shed_expired();
  void shed_oldest();
  void pause();
  [[nodiscard]] std::chrono::nanoseconds oldest_age() const noexcept;
  [[nodiscard]] std::vector<Value> take_batch(std::uint64_t max_bytes);
  [[nodiscard]] bool load(const Value& value) const;
  Task<> run(Fanout& fanout, std::vector<Value> values);
  Task<std::size_t> write(Fanout& fanout, Slot target, const std::vector<Value>& values);

  const PlacementContext& context_;
  std::atomic<std::uint64_t>& pending_;
  std::map<std::uint64_t, Value> queue_;  // by ValueCopy::sequence(); bounded by PendingCopies
  bool running_{false};
  TimerId pause_timer_{0};
  DeferredTask start_batch_;
};

}  // namespace akv::gateway
