#include "gateway/placement/memory_write.hpp"

#include <utility>

namespace akv::gateway {

MemoryWrite::MemoryWrite(Fanout& fanout, Request& request)
    : fanout_(fanout), request_(request), tier_(fanout.context().memory) {
  if (tier_ == nullptr || request.stores_markers()) return;
  if (request.op == Op::put && request.uses_memory) plan_fills();
  if (request.op == Op::remove || !request.has_immutable_values) begin_replacements();
}

void MemoryWrite::plan_fills() {
  const Keyspace& keyspace = *request_.keyspace;
  for (std::uint32_t i = 0; i < request_.entries.size(); ++i) {
    const Entry& entry = request_.entries[i];
    if (entry.resolved()) continue;
    if (request_.has_immutable_values && fanout_.find_in_memory(entry.key, memory::Tier::Use::read)) continue;
    fills_.push_back(
        {i, std::make_shared<MemoryFill>(*tier_, fanout_.context().write_counters, keyspace, entry.key)});
  }
}

void MemoryWrite::begin_replacements() {
  WriteCounters& write_counters = fanout_.context().write_counters;
  for (const Entry& entry : request_.entries) {
    if (entry.resolved()) continue;
    replacements_.push_back(write_counters.replacement_hash(entry.key));
    write_counters.begin_write(replacements_.back());
    tier_->erase(request_.keyspace->keys.value_key(entry.key));
  }
}

void MemoryWrite::add_to_round() {
  if (std::exchange(is_copying_, true)) return;
  for (const auto& [index, fill] : fills_)
    request_.add_entry_to(fanout_.batch_for(kMemorySlot, Op::put), index).fill = fill;
}

Task<> MemoryWrite::finish() {
  // If no card was written, the values have not been copied yet.
  if (request_.has_immutable_values) {
    add_to_round();
    co_await fanout_.run_round();
  }
  for (const std::uint64_t hash : replacements_)
    fanout_.context().write_counters.end_write(hash);
  for (const auto& [index, fill] : fills_) {
    if (!request_.has_immutable_values && request_.entries[index].outcome != Outcome::ok) continue;
    if (!fill->is_captured()) fanout_.context().counters.add(Counter::memory_fills_skipped);
    fill->publish(request_.link_at(request_.prefix.size() + index), replacements_.empty() ? 0 : 1);
  }
}

}  // namespace akv::gateway
