#include "gateway/placement/prefix_refresher.hpp"

#include <chrono>
#include <cstddef>

namespace akv::gateway {
namespace {

constexpr std::size_t kMaxKeysToRefresh = 16'384;
// Each tenant has a queue for each card, so all queues together need a bound too.
constexpr std::size_t kMaxKeysInAllQueues = 16 * kMaxKeysToRefresh;
// A hardware card may ignore an Exist, so it gets a Retrieve of the envelope. Such batches are small, because
// the card may read a whole value to return its envelope. A software card needs only an Exist.
constexpr std::size_t kRetrievesPerBatch = 2;
constexpr std::size_t kExistsPerBatch = 128;
// A block is refreshed if it was not read or written for this long. A hardware card evicts an unused block
// much later, because filling the card takes longer: 22 minutes for 4 TB at 3 GB/s.
constexpr std::uint16_t kRefreshSeconds = 120;
constexpr std::size_t kTransferCells = std::size_t{1} << 18U;

}  // namespace

PrefixRefresher::PrefixRefresher(const PlacementContext& context)
    : context_(context), transfers_(kTransferCells) {}

void PrefixRefresher::observe(const Batch& batch) {
  if (batch.op != Op::get && batch.op != Op::put) return;
  for (const BatchEntry& entry : batch.entries) {
    if (entry.outcome != Outcome::ok) continue;
    const std::uint64_t hash = placement_hash(batch.keyspace->id, entry.key);
    transfers_[hash % kTransferCells] = transfer_now(hash);
  }
}

void PrefixRefresher::refresh_prefix(const UsableCards& cards, Slot slot,
                                     const std::shared_ptr<const Keyspace>& keyspace,
                                     std::span<const kv::EngineKey> prefix) {
  // Refresh the last block first, so that an LRU card keeps the start of the prefix longest.
  for (std::size_t i = prefix.size(); i-- > 0;) {
    if (!push_if_due(cards, slot, keyspace, prefix[i])) return;
  }
}

// A key without a hint is probably on the card of the key that follows it.
void PrefixRefresher::refresh_memory_hits(const UsableCards& cards,
                                          const std::shared_ptr<const Keyspace>& keyspace,
                                          std::span<const kv::EngineKey> keys) {
  std::optional<Slot> slot = cards.only_card();
  for (std::size_t i = keys.size(); i-- > 0;) {
    const std::uint64_t hash = placement_hash(keyspace->id, keys[i]);
    if (const auto hinted = context_.hints.find(hash, cards.mask)) slot = hinted;
    if (!slot) continue;
    if (contains(cards.software, *slot)) {
      push(queue_for(cards, *slot, keyspace), keys[i], hash);
    } else {
      push_if_due(cards, *slot, keyspace, keys[i]);
    }
  }
}

bool PrefixRefresher::push_if_due(const UsableCards& cards, Slot slot,
                                  const std::shared_ptr<const Keyspace>& keyspace, const kv::EngineKey& key) {
  const std::uint64_t hash = placement_hash(keyspace->id, key);
  const Transfer now = transfer_now(hash);
  Transfer& last = transfers_[hash % kTransferCells];
  if (last.tag == now.tag && static_cast<std::uint16_t>(now.second - last.second) < kRefreshSeconds)
    return true;
  if (!push(queue_for(cards, slot, keyspace), key, hash)) return false;
  last = now;
  return true;
}

PrefixRefresher::Queue& PrefixRefresher::queue_for(const UsableCards& cards, Slot slot,
                                                   const std::shared_ptr<const Keyspace>& keyspace) {
  const auto position = queues_.try_emplace({cards.serial(slot), keyspace->id}).first;
  if (position->second.keyspace == nullptr) {
    position->second.keyspace = keyspace;
    position->second.is_software = contains(cards.software, slot);
    send_later(position);
  }
  return position->second;
}

bool PrefixRefresher::push(Queue& queue, const kv::EngineKey& key, std::uint64_t hash) {
  if (queue.keys.size() == kMaxKeysToRefresh || queued_keys_ == kMaxKeysInAllQueues) return false;
  if (!queue.hashes.insert(hash).second) return true;
  queue.keys.push_back(key);
  ++queued_keys_;
  return true;
}

// Sends the queue's next batch as background work (session id 0). The batch needs no deadline, because the
// card's I/O timeout applies.
void PrefixRefresher::send(Queues::iterator position) {
  const auto& [serial, keyspace_id] = position->first;
  Queue& queue = position->second;
  // kMaxKeysInAllQueues can refuse even a queue's first key, and an empty batch would never finish.
  if (queue.keys.empty()) {
    queues_.erase(position);
    return;
  }
  const auto batch = std::make_shared<Batch>();
  batch->op = queue.is_software ? Op::exists : Op::get;  // A GET without buffers retrieves the envelopes.
  batch->counts_as_read = queue.is_software;
  batch->keyspace = queue.keyspace;
  const std::size_t limit = queue.is_software ? kExistsPerBatch : kRetrievesPerBatch;
  for (; !queue.keys.empty() && batch->entries.size() < limit; queue.keys.pop_front()) {
    batch->add(queue.keys.front(), 0);
    queue.hashes.erase(placement_hash(keyspace_id, queue.keys.front()));
  }
  queued_keys_ -= batch->entries.size();
  batch->on_finished = [this, position](const Batch& done) {
    context_.counters.add(Counter::prefix_blocks_refreshed, done.entries.size());
    if (position->second.keys.empty()) {
      queues_.erase(position);
    } else {
      send_later(position);
    }
  };
  batch->on_released = [] {};
  context_.dispatcher.submit(serial, batch);
}

void PrefixRefresher::send_later(Queues::iterator position) {
  static_cast<void>(
      context_.reactor.call_after(context_.limits.refresh_interval, [this, position] { send(position); }));
}

PrefixRefresher::Transfer PrefixRefresher::transfer_now(std::uint64_t hash) const noexcept {
  const auto seconds = context_.reactor.now().time_since_epoch() / std::chrono::seconds(1);
  return {.tag = static_cast<std::uint16_t>(hash >> 48U | 1U), .second = static_cast<std::uint16_t>(seconds)};
}

}  // namespace akv::gateway
