#include "gateway/placement/memory_write.hpp"

#include <utility>

namespace akv::gateway {

MemoryWrite::MemoryWrite(Fanout& fanout, Request& request)
    : fanout_(fanout),
      request_(request),
      tier_(fanout.context().memory),
      may_change_values_(request.op == Op::remove || !request.has_immutable_values) {
  if (tier_ == nullptr || request.stores_markers() || !request.copies.empty()) return;
  for (std::uint32_t i = 0; i < request.entries.size(); ++i) {
    if (request.entries[i].resolved()) continue;
    const kv::CardKey key = request.keyspace->keys.value_key(request.entries[i].key);
    if (may_change_values_) {
      tier_->invalidate(key);
    } else if (tier_->find(key, memory::Tier::Use::read) != nullptr && !request.renews(i)) {
      continue;
    }
    const bool fills = request.op == Op::put && request.uses_memory;
    writes_.push_back({i, key, fills ? std::make_shared<MemoryFill>(*tier_, key) : nullptr});
  }
}

void MemoryWrite::add_to_round() {
  if (std::exchange(is_copying_, true)) return;
  for (const Write& write : writes_) {
    if (write.fill)
      request_.add_entry_to(fanout_.batch_for(kMemorySlot, Op::put), write.index).fill = write.fill;
  }
}

Task<> MemoryWrite::finish(bool counts_skipped) {
  // If no card was written, the values have not been copied yet.
  if (!may_change_values_ && !writes_.empty()) {
    add_to_round();
    co_await fanout_.run_round();
  }
  for (const auto& [index, key, fill] : writes_) {
    if (may_change_values_) tier_->invalidate(key, fill ? &fill->claim() : nullptr);
    const bool is_current = !may_change_values_ || request_.entries[index].outcome == Outcome::ok;
    // The card's copy of a duplicate has kept its age, which the tier's copy would exceed.
    const bool would_outlive = request_.entries[index].duplicate && fanout_.context().limits.has_max_age();
    if (!fill || !is_current || would_outlive) continue;
    if (!fill->is_captured() && counts_skipped) fanout_.context().counters.add(Counter::memory_fills_skipped);
    fill->publish(request_.link_at(request_.prefix.size() + index));
  }
}

std::size_t MemoryWrite::first_skipped() const noexcept {
  for (const Write& write : writes_) {
    if (!write.fill || !write.fill->is_captured()) return write.index;
  }
  return request_.entries.size();
}

}  // namespace akv::gateway
