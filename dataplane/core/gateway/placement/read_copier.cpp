#include "gateway/placement/read_copier.hpp"

#include <string>
#include <utility>

namespace akv::gateway {
namespace {

// A client's request waits behind the batch that is already running, so a batch is normally small.
constexpr std::uint64_t kSmallBatchBytes = 1U << 20U;
constexpr std::chrono::milliseconds kCopyPause{1};

}  // namespace

ReadCopier::ReadCopier(const PlacementContext& context, std::atomic<std::uint64_t>& pending)
    : context_(context), pending_(pending), start_batch_(context.reactor, [this] { start_batch(); }) {}

void ReadCopier::add(const Value& value) {
  if (value.copy->state() == ValueCopy::State::shed) context_.counters.add(Counter::prefix_copies_failed);
  if (!value.copy->is_pending()) return;
  pending_.fetch_add(1, std::memory_order_relaxed);
  queue_.emplace(value.copy->sequence(), value);
  start_batch_.request();
}

// Copies always yield to clients' PUTs. They yield to GETs only while memory is plentiful, because a value
// that is shed may have to cross the network again.
void ReadCopier::start_batch() {
  if (running_ || pause_timer_ != 0 || queue_.empty()) return;
  const PendingCopies& copies = context_.pending_copies;
  if (copies.clients_write()) {
    shed_expired();
    return pause();
  }
  std::uint64_t bytes = kSmallBatchBytes;
  if (copies.clients_read()) {
    if (copies.is_filling()) {
      bytes = context_.limits.max_card_bytes;
    } else if (oldest_age() < context_.limits.copy_delay) {
      return pause();
    }
  }
  std::vector<Value> values = take_batch(bytes);
  if (values.empty()) return start_batch_.request();
  running_ = true;
  const auto fanout = std::make_shared<Fanout>(context_, context_.dispatcher.usable_cards(),
                                               values.front().keyspace, /*session_id=*/0);
  fanout->start(run(*fanout, std::move(values)), default_timeout(context_.limits, context_.limits.max_value));
}

// A value in the memory tier occupies no heap, and so may wait for as long as the tier keeps it.
void ReadCopier::shed_expired() {
  while (!queue_.empty() && oldest_age() >= context_.limits.copy_timeout &&
         queue_.begin()->second.copy->state() == ValueCopy::State::captured)
    shed_oldest();
}

void ReadCopier::shed_oldest() {
  queue_.erase(queue_.begin());
  context_.counters.add(Counter::prefix_copies_failed);
  pending_.fetch_sub(1, std::memory_order_relaxed);
}

// Uses a timer, because no event signals that the requests of other workers have finished.
void ReadCopier::pause() {
  pause_timer_ = context_.reactor.call_after(kCopyPause, [this] {
    pause_timer_ = 0;
    start_batch();
  });
}

std::chrono::nanoseconds ReadCopier::oldest_age() const noexcept {
  return context_.reactor.now() - queue_.begin()->second.read_at;
}

// Dequeues the oldest values that have the same namespace and target, until they reach `max_bytes`.
std::vector<ReadCopier::Value> ReadCopier::take_batch(std::uint64_t max_bytes) {
  const KeyspaceId keyspace = queue_.begin()->second.keyspace->id;
  const std::string target = queue_.begin()->second.copy->target();
  std::vector<Value> values;
  for (std::uint64_t bytes = 0; !queue_.empty() && bytes < max_bytes;) {
    Value& next = queue_.begin()->second;
    if (next.keyspace->id != keyspace || next.copy->target() != target) break;
    if (!load(next)) {
      shed_oldest();
      continue;
    }
    bytes += next.copy->bytes().size();
    values.push_back(std::move(next));
    queue_.erase(queue_.begin());
  }
  return values;
}

// Returns false if the value has left the memory tier.
bool ReadCopier::load(const Value& value) const {
  if (value.copy->state() == ValueCopy::State::captured) return true;
  const auto in_memory =
      context_.memory->find(value.keyspace->keys.value_key(value.key), memory::Tier::Use::lookup);
  if (in_memory != nullptr) value.copy->set_source(in_memory);
  return in_memory != nullptr;
}

// This coroutine need not await Fanout::released(), because the batch's entries own their buffers.
Task<> ReadCopier::run(Fanout& fanout, std::vector<Value> values) {
  const UsableCards& cards = fanout.cards();
  std::size_t stored = 0;
  // Search for the target's slot, because the plan or the card's health may have changed since the read.
  for (Slot slot = 0; slot < kSlots; ++slot) {
    const bool is_target = contains(cards.local_or(cards.writable()), slot) &&
                           cards.serial(slot) == values.front().copy->target();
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
    context_.counters.add(Counter::bytes_copied, entry.buffer.size());
    values[i].keyspace->count_copy(entry.buffer.size());
    // A concurrent DELETE may have reached the card before the copy did.
    if (values[i].copy->is_deleted()) fanout.batch_for(target, Op::remove).add(entry.key, 0);
  }
  co_await fanout.run_round();
  co_return stored;
}

}  // namespace akv::gateway
