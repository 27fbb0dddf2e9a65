#include "gateway/io/memory_channel.hpp"

#include <algorithm>
#include <utility>

#include "gateway/io/memory_fill.hpp"

namespace akv::gateway {
namespace {

// The worker handles its other events after copying this much, which takes about 0.1 ms.
constexpr std::uint64_t kBytesPerTurn = 1U << 20U;

}  // namespace

void MemoryChannel::submit(std::shared_ptr<Batch> batch) {
  scheduler_.add(std::move(batch));
  if (!std::exchange(is_serving_, true)) reactor_.defer([this] { serve(); });
}

void MemoryChannel::serve() {
  for (std::uint64_t copied = 0; !scheduler_.empty() && copied < kBytesPerTurn;) {
    const std::shared_ptr<Batch> batch = scheduler_.current();
    BatchEntry& entry = batch->entries[batch->next++];
    entry.outcome = serve_entry(*batch, entry);
    const std::uint64_t cost = std::max(entry.buffer.size(), memory::kBlockBytes);
    copied += cost;
    scheduler_.charge(static_cast<std::int64_t>(cost));
    if (batch->next < batch->entries.size()) continue;
    scheduler_.remove(*batch);
    sink_.batch_finished(batch);
  }
  is_serving_ = !scheduler_.empty();
  if (is_serving_) reactor_.post_unbounded([this] { serve(); });
}

Outcome MemoryChannel::serve_entry(const Batch& batch, BatchEntry& entry) {
  const auto value = std::exchange(entry.in_memory, nullptr);
  const auto fill = std::exchange(entry.fill, nullptr);
  if (batch.cancelled || entry.lease_revoked()) return Outcome::cancelled;
  if (batch.op == Op::get) return read(*batch.keyspace, entry, *value);
  fill->capture(*batch.keyspace, entry);
  return fill->is_captured() ? Outcome::ok : Outcome::no_space;
}

Outcome MemoryChannel::read(const Keyspace& keyspace, Entry& entry, const memory::Value& value) {
  entry.value_length = value.envelope.total_length;
  if (entry.value_length > entry.buffer.size()) return Outcome::too_small;
  const std::span<std::byte> target = entry.buffer.first(entry.value_length);
  bool is_intact = value.read(target);
  if (is_intact && keyspace.cipher) is_intact = keyspace.cipher->open(value.envelope.key, entry.key, target);
  if (entry.memory_lost()) return Outcome::memory_lost;
  if (is_intact) return Outcome::ok;
  tier_->drop_reclaimed(keyspace.keys.value_key(entry.key), value);
  return Outcome::not_found;
}

}  // namespace akv::gateway
