#include "gateway/placement/use_reporter.hpp"

#include <chrono>
#include <cstddef>

namespace akv::gateway {
namespace {

constexpr std::size_t kMaxQueuedKeys = 16'384;
constexpr std::size_t kExistsPerBatch = 1024;
// A card may read a whole value to return its envelope.
constexpr std::size_t kRetrievesPerBatch = 2;
// Far less than it takes to fill a hardware card: 4 TB at 3 GB/s is 22 minutes.
constexpr std::uint16_t kRefreshSeconds = 120;
constexpr std::size_t kTransferCells = std::size_t{1} << 18U;

}  // namespace

UseReporter::UseReporter(const OperationContext& context) : context_(context), transfers_(kTransferCells) {}

void UseReporter::observe(const std::string& serial, const Batch& batch) {
  const bool transfer = batch.op == Op::get || batch.op == Op::put;
  Queue* hits = nullptr;
  for (const BatchEntry& entry : batch.entries) {
    const bool cached = entry.served_by == ServedBy::cache;
    if (entry.outcome != Outcome::ok || (!cached && !transfer)) continue;
    const std::uint64_t hash = placement_hash(batch.keyspace->id, entry.key);
    if (cached) {
      if (hits == nullptr) hits = &queue_for(serial, batch.keyspace, Op::exists);
      push(*hits, entry.key, hash);
    } else {
      transfers_[hash % kTransferCells] = transfer_now(hash);
    }
  }
}

void UseReporter::refresh_prefix(const std::string& serial, const std::shared_ptr<const Keyspace>& keyspace,
                                 std::span<const kv::EngineKey> prefix) {
  // Backwards, so that an LRU card keeps the head longest.
  for (std::size_t i = prefix.size(); i-- > 0;) {
    const std::uint64_t hash = placement_hash(keyspace->id, prefix[i]);
    const Transfer now = transfer_now(hash);
    Transfer& last = transfers_[hash % kTransferCells];
    if (last.tag == now.tag && static_cast<std::uint16_t>(now.second - last.second) < kRefreshSeconds)
      continue;
    // A GET without a buffer retrieves only the envelope.
    if (!push(queue_for(serial, keyspace, Op::get), prefix[i], hash)) return;
    last = now;
  }
}

UseReporter::Queue& UseReporter::queue_for(const std::string& serial,
                                           const std::shared_ptr<const Keyspace>& keyspace, Op op) {
  const auto position = queues_.try_emplace({serial, keyspace->id, op}).first;
  if (position->second.keyspace == nullptr) {
    position->second.keyspace = keyspace;
    send_later(position);
  }
  return position->second;
}

bool UseReporter::push(Queue& queue, const kv::EngineKey& key, std::uint64_t hash) {
  if (queue.keys.size() == kMaxQueuedKeys) return false;
  if (queue.hashes.insert(hash).second) queue.keys.push_back(key);
  return true;
}

// The card's I/O timeout bounds the batch. Its session id is 0, like that of other background work.
void UseReporter::send(Queues::iterator position) {
  const auto& [serial, keyspace_id, op] = position->first;
  Queue& queue = position->second;
  const auto batch = std::make_shared<Batch>();
  batch->op = op;
  batch->keyspace = queue.keyspace;
  batch->use_cache = false;
  const std::size_t limit = op == Op::exists ? kExistsPerBatch : kRetrievesPerBatch;
  for (; !queue.keys.empty() && batch->entries.size() < limit; queue.keys.pop_front()) {
    batch->add(queue.keys.front(), 0);
    queue.hashes.erase(placement_hash(keyspace_id, queue.keys.front()));
  }
  batch->on_finished = [this, position](const Batch& done) {
    context_.counters.add(Counter::uses_reported, done.entries.size());
    if (position->second.keys.empty()) {
      queues_.erase(position);
    } else {
      send_later(position);
    }
  };
  batch->on_released = [] {};
  context_.dispatcher.submit(serial, batch);
}

void UseReporter::send_later(Queues::iterator position) {
  static_cast<void>(
      context_.reactor.call_after(context_.limits.use_report_delay, [this, position] { send(position); }));
}

UseReporter::Transfer UseReporter::transfer_now(std::uint64_t hash) const noexcept {
  const auto seconds = context_.reactor.now().time_since_epoch() / std::chrono::seconds(1);
  return {.tag = static_cast<std::uint16_t>(hash >> 48U | 1U), .second = static_cast<std::uint16_t>(seconds)};
}

}  // namespace akv::gateway
