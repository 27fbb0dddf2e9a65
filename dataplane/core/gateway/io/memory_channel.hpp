// One worker's channel to the memory tier: copies values between the tier and the clients' buffers.
#pragma once

#include <memory>

#include "base/reactor.hpp"
#include "gateway/io/card_channel.hpp"
#include "gateway/io/drr_scheduler.hpp"
#include "memory/tier.hpp"

namespace akv::gateway {

// Runs GET batches, whose entries have BatchEntry::in_memory, and PUT batches, whose entries have
// BatchEntry::fill. Shares the worker fairly among namespaces and sessions, and with the worker's other
// events. A batch is never late, and stops early if Batch::cancelled is set.
class MemoryChannel {
 public:
  // `tier` is null if the gateway has no tier.
  MemoryChannel(Reactor& reactor, memory::Tier* tier, BatchSink& sink) noexcept
      : reactor_(reactor), tier_(tier), sink_(sink) {}

  // Queues a batch with at least one entry.
  void submit(std::shared_ptr<Batch> batch);
  [[nodiscard]] bool idle() const noexcept { return scheduler_.empty(); }

 private:
  void serve();
  [[nodiscard]] Outcome serve_entry(const Batch& batch, BatchEntry& entry);
  [[nodiscard]] Outcome read(const Keyspace& keyspace, Entry& entry, const memory::Value& value);

  Reactor& reactor_;
  memory::Tier* tier_;
  BatchSink& sink_;
  DrrScheduler scheduler_;
  bool is_serving_{false};  // serve() is running or posted
};

}  // namespace akv::gateway
