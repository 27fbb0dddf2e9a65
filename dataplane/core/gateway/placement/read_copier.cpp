#include "gateway/placement/read_copier.hpp"

#include <string>
#include <utility>

namespace akv::gateway {

ReadCopier::ReadCopier(const PlacementContext& context, std::atomic<std::uint64_t>& pending)
    : context_(context), pending_(pending), start_batch_(context.reactor, [this] { start_batch(); }) {}

void ReadCopier::add(const Value& value) {
  if (value.copy->state() == ValueCopy::State::shed) context_.counters.add(Counter::prefix_copies_failed);
  if (value.copy->state() != ValueCopy::State::captured) return;
  pending_.fetch_add(1, std::memory_order_relaxed);
  queue_.emplace(value.copy->sequence(), value);
  start_batch_.request();
}

void ReadCopier::start_batch() {
  if (running_ || queue_.empty()) return;
  running_ = true;
  const auto fanout = std::make_shared<Fanout>(context_, context_.dispatcher.usable_cards(),
                                               queue_.begin()->second.keyspace, /*session_id=*/0);
  fanout->start(run(*fanout, take_batch()), default_timeout(context_.limits, context_.limits.max_value));
}

// Dequeues the oldest values that have the same namespace and target, up to the size of the largest window.
std::vector<ReadCopier::Value> ReadCopier::take_batch() {
  const KeyspaceId keyspace = queue_.begin()->second.keyspace->id;
  const std::string target = queue_.begin()->second.copy->target();
  std::vector<Value> values;
  for (std::uint64_t bytes = 0; !queue_.empty() && bytes < context_.limits.max_card_bytes;
       queue_.erase(queue_.begin())) {
    Value& next = queue_.begin()->second;
    if (next.keyspace->id != keyspace || next.copy->target() != target) break;
    bytes += next.copy->bytes().size();
    values.push_back(std::move(next));
  }
  return values;
}

// This coroutine need not await Fanout::released(), because the batch's entries own their buffers.
Task<> ReadCopier::run(Fanout& fanout, std::vector<Value> values) {
  const UsableCards& cards = fanout.cards();
  std::size_t stored = 0;
  // Search for the target's slot, because the plan or the card's health may have changed since the read.
  for (Slot slot = 0; slot < kSlots; ++slot) {
    const bool is_target =
        contains(cards.local(), slot) && cards.serial(slot) == values.front().copy->target();
    if (is_target) stored = co_await write(fanout, slot, values);
  }
  context_.counters.add(Counter::prefix_copies_failed, values.size() - stored);
  pending_.fetch_sub(values.size(), std::memory_order_relaxed);
  running_ = false;
  start_batch_.request();
}

// Returns the number of values that the card has stored, or already had.
Task<std::size_t> ReadCopier::write(Fanout& fanout, Slot target, const std::vector<Value>& values) {
  for (const Value& value : values) {
    BatchEntry& entry = fanout.batch_for(target, Op::put).add(value.key, 0);
    entry.buffer = value.copy->bytes();
    entry.link = value.link;
    entry.copy = value.copy;
  }
  fanout.submit();
  const CardResult result = co_await fanout.next_result();

  const std::size_t stored = result.successes();
  for (std::size_t i = 0; i < values.size(); ++i) {
    const BatchEntry& entry = result.entries[i];
    if (entry.outcome != Outcome::ok) continue;
    context_.hints.remember(fanout.hash_of(entry.key), target);
    if (entry.duplicate) continue;
    context_.counters.add(Counter::prefix_blocks_copied);
    // A concurrent DELETE may have reached the card before the copy did.
    if (values[i].copy->is_deleted()) fanout.batch_for(target, Op::remove).add(entry.key, 0);
  }
  co_await fanout.run_round();
  co_return stored;
}

}  // namespace akv::gateway
