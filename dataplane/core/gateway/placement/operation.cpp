#include "gateway/placement/operation.hpp"

#include <algorithm>
#include <bit>
#include <utility>

#include "gateway/placement/prefix_refresher.hpp"

namespace akv::gateway {
namespace {

// The lookup timeout elapses in several intervals, so that one stall of this worker is not blamed on a card.
constexpr int kOldIntervals = 4;
constexpr std::chrono::nanoseconds kOldMinInterval = std::chrono::milliseconds(1);
constexpr std::size_t kOldLongKeys = 1024;
// Per worker. Leaves most of a slow card's queue to the dialogs on it.
constexpr std::size_t kOldMaxBackground = 64;

}  // namespace

Operation::Operation(const PlacementContext& context, UsableCards cards,
                     std::shared_ptr<const Keyspace> keyspace, std::uint64_t session_id)
    : context_(context), cards_(std::move(cards)), keyspace_(std::move(keyspace)), session_id_(session_id) {}

void Operation::set_timeout(std::chrono::nanoseconds timeout) {
  deadline_ = context_.reactor.now() + timeout;
  context_.reactor.cancel(deadline_timer_);
  deadline_timer_ = context_.reactor.call_at(deadline_, [weak = weak_from_this()] {
    if (const auto self = weak.lock()) self->abort(Outcome::deadline);
  });
}

void Operation::abort(Outcome reason) {
  if (finished_ || abort_reason_) return;
  abort_reason_ = reason;
  if (running_batches_ == 0) return finish();
  cancel_round(reason);
}

void Operation::finish() {
  finished_ = true;
  context_.reactor.cancel(deadline_timer_);
  on_finished(abort_reason_);
}

Batch& Operation::batch_for(Slot slot, Op op) {
  auto& batch = next_round_[slot];
  if (batch == nullptr) {
    batch = std::make_shared<Batch>();
    batch->op = op;
    batch->keyspace = keyspace_;
    batch->session_id = session_id_;
  }
  return *batch;
}

void Operation::run_round(BatchHandler on_batch, Step next) {
  for (std::size_t i = 0; i < kSlots; ++i) {
    // A lookup takes the first card that answers, so gateways spread over copies by asking in different
    // orders.
    const auto slot = static_cast<Slot>((i ^ context_.limits.gateway_seed) % kSlots);
    const auto batch = std::exchange(next_round_[slot], nullptr);
    if (batch == nullptr) continue;
    batch->on_finished = [self = shared_from_this(), slot](const Batch& done) {
      self->batch_finished(slot, done);
    };
    batch->on_released = [self = shared_from_this()] { self->batch_released(); };
    cancellable_[slot] = batch;
    ++running_batches_;
    context_.dispatcher.submit(*cards_.routing->routable[slot], batch);
  }
  if (running_batches_ == 0) return next();
  on_batch_ = std::move(on_batch);
  after_round_ = std::move(next);
}

void Operation::cancel_round(Outcome reason) {
  for (auto& weak : cancellable_) {
    if (const auto batch = std::exchange(weak, {}).lock()) context_.dispatcher.cancel(batch, reason);
  }
}

void Operation::batch_finished(Slot slot, const Batch& batch) {
  cancellable_[slot].reset();
  if (batch.late) ++late_batches_;
  context_.refresher.observe(batch);
  on_batch_(slot, batch);
  if (--running_batches_ != 0) return;
  context_.reactor.cancel(std::exchange(lookup_timer_, 0));
  if (abort_reason_) return finish();
  std::exchange(after_round_, nullptr)();
}

void Operation::batch_released() {
  if (--late_batches_ == 0 && finished_) on_released();
}

std::optional<Slot> Operation::likely_card(const std::vector<kv::EngineKey>& keys) const noexcept {
  for (std::size_t i = keys.size(); i-- > 0;) {
    if (const auto slot = context_.hints.find(hash_of(keys[i]), cards_.mask)) return slot;
  }
  return std::nullopt;
}

void Operation::run_lookup(std::vector<kv::EngineKey> keys, Lookup plan, Step next) {
  lookup_keys_ = std::move(keys);
  lookup_ = std::move(plan);
  after_lookup_ = std::move(next);
  const SlotMask slow = cards_.slow_lookups & lookup_.cards();
  for (Slot slot = 0; slot < kSlots && slow != lookup_.cards(); ++slot) {
    if (contains(slow, slot)) lookup_.defer(slot, expects_keys() ? lookup_keys_.size() : hinted_keys(slot));
  }
  const SlotMask congested = expects_keys() ? 0 : cards_.congested & lookup_.cards();
  for (Slot slot = 0; slot < kSlots && congested != 0 && congested != lookup_.cards(); ++slot) {
    if (contains(congested, slot)) lookup_.defer_near_end(slot, hinted_keys(slot));
  }
  continue_lookup();
}

// Returns the number of keys up to the last one whose hint names the card.
std::size_t Operation::hinted_keys(Slot slot) const noexcept {
  std::size_t count = lookup_keys_.size();
  while (count != 0 && !context_.hints.find(hash_of(lookup_keys_[count - 1]), mask_of(slot)))
    --count;
  return count;
}

void Operation::continue_lookup() {
  const auto queries = lookup_.next_round();
  if (queries.empty()) {
    ask_slow_cards_in_background();
    return std::exchange(after_lookup_, nullptr)();
  }
  SlotMask queried = 0;
  for (const auto& [slot, index] : queries) {
    Batch& batch = batch_for(slot, Op::exists);
    batch.add(lookup_keys_[index], index);
    batch.long_lookup = session_id_ != 0 && lookup_keys_.size() >= kOldLongKeys;
    queried |= mask_of(slot);
  }
  if (std::popcount(lookup_.cards()) > 1)
    arm_lookup_timer(lookup_timeout(queried) / kOldIntervals, kOldIntervals);
  run_round([this](Slot slot, const Batch& batch) { record_lookup(slot, batch); },
            [this] { continue_lookup(); });
}

// A card that stops answering may use half of the remaining time, which leaves the rest for the other cards.
// A slow card is asked after them, and gets the time that it has lately needed for a full window.
std::chrono::nanoseconds Operation::lookup_timeout(SlotMask queried) const noexcept {
  std::chrono::nanoseconds latency{0};
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (contains(queried, slot)) latency = std::max(latency, cards_.lookup_latencies[slot]);
  }
  const auto left = deadline_ - context_.reactor.now();
  const bool only_slow = (queried & ~cards_.slow_lookups) == 0;
  return std::min<std::chrono::nanoseconds>(context_.limits.lookup_timeout + 3 * latency,
                                            only_slow ? left * 9 / 10 : left / 2);
}

// Another gateway may have stored the first missing key on a slow card. The answer becomes a hint, so that
// the next lookup waits for that card.
void Operation::ask_slow_cards_in_background() {
  const SlotMask deferred = cards_.slow_lookups | cards_.congested;
  if (deferred == 0) return;
  const std::size_t missing = lookup_.prefix_length();
  if (missing == lookup_keys_.size()) return;
  const SlotMask unasked = deferred & lookup_.responsive() & ~lookup_.answered(missing);
  for (Slot slot = 0; slot < kSlots && context_.background_lookups < kOldMaxBackground; ++slot) {
    if (!contains(unasked, slot)) continue;
    batch_for(slot, Op::exists).add(lookup_keys_[missing], 0);
    const auto batch = std::exchange(next_round_[slot], nullptr);
    batch->on_finished = [&context = context_, slot,
                          hash = hash_of(lookup_keys_[missing])](const Batch& done) {
      --context.background_lookups;
      if (done.entries.front().outcome == Outcome::ok) context.hints.remember(hash, slot);
    };
    ++context_.background_lookups;
    context_.dispatcher.submit(*cards_.routing->routable[slot], batch);
  }
}

void Operation::record_lookup(Slot slot, const Batch& batch) {
  for (const BatchEntry& entry : batch.entries) {
    const bool present = entry.outcome == Outcome::ok;
    if (present && lookup_.holders(entry.tag) == 0) {
      context_.hints.remember(hash_of(entry.key), slot);
      on_located(entry);
    }
    if (present || entry.outcome == Outcome::not_found) {
      lookup_.record({slot, entry.tag}, present);
    } else if (entry.outcome != Outcome::cancelled) {
      lookup_.exclude(slot);
      const bool too_slow = entry.outcome == Outcome::timeout || entry.outcome == Outcome::deadline;
      if (!too_slow) lookup_failures_ |= mask_of(slot);
    }
  }
  if (lookup_.round_satisfied()) cancel_round(Outcome::cancelled);
}

void Operation::arm_lookup_timer(std::chrono::nanoseconds interval, int intervals_left) {
  lookup_timer_ = context_.reactor.call_after(interval, [weak = weak_from_this(), interval, intervals_left] {
    const auto self = weak.lock();
    if (self == nullptr) return;
    if (intervals_left > 1) return self->arm_lookup_timer(interval, intervals_left - 1);
    self->time_out_lookups(interval);
  });
}

// A card that is only busy keeps its hits and its dialogs, so it has until the request's deadline.
void Operation::time_out_lookups(std::chrono::nanoseconds interval) {
  const UsableCards current = context_.dispatcher.usable_cards();
  bool timed_out = false;
  bool waiting = false;
  for (Slot slot = 0; slot < kSlots; ++slot) {
    const auto batch = cancellable_[slot].lock();
    if (batch == nullptr) continue;
    if (contains(current.progressing, slot)) {
      waiting = true;
    } else {
      timed_out = true;
      cancellable_[slot].reset();
      context_.dispatcher.cancel(batch, Outcome::timeout);
    }
  }
  if (timed_out) context_.counters.add(Counter::lookup_timeouts);
  if (waiting) arm_lookup_timer(std::max(interval, kOldMinInterval), 1);
}

}  // namespace akv::gateway
