#include "gateway/placement/operation.hpp"

#include <algorithm>
#include <bit>
#include <utility>

#include "gateway/placement/prefix_refresher.hpp"

namespace akv::gateway {
namespace {

// The lookup timeout elapses in several intervals, so that one stall of this worker is not blamed on a card.
constexpr int kLookupIntervals = 4;

}  // namespace

Operation::Operation(const OperationContext& context, UsableCards cards,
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
  for (Slot slot = 0; slot < kSlots; ++slot) {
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
  continue_lookup();
}

void Operation::continue_lookup() {
  const auto queries = lookup_.next_round();
  if (queries.empty()) return std::exchange(after_lookup_, nullptr)();
  for (const auto& [slot, index] : queries)
    batch_for(slot, Op::exists).add(lookup_keys_[index], index);
  // A slow card may use at most half of the remaining time, which leaves the rest for the other cards.
  if (std::popcount(lookup_.cards()) > 1) {
    const auto timeout = std::min<std::chrono::nanoseconds>(context_.limits.lookup_timeout,
                                                            (deadline_ - context_.reactor.now()) / 2);
    arm_lookup_timer(timeout / kLookupIntervals, kLookupIntervals);
  }
  run_round([this](Slot slot, const Batch& batch) { record_lookup(slot, batch); },
            [this] { continue_lookup(); });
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
    }
  }
  if (lookup_.round_satisfied()) cancel_round(Outcome::cancelled);
}

void Operation::arm_lookup_timer(std::chrono::nanoseconds interval, int intervals_left) {
  lookup_timer_ = context_.reactor.call_after(interval, [weak = weak_from_this(), interval, intervals_left] {
    const auto self = weak.lock();
    if (self == nullptr) return;
    if (intervals_left > 1) return self->arm_lookup_timer(interval, intervals_left - 1);
    self->context_.counters.add(Counter::lookup_timeouts);
    self->cancel_round(Outcome::timeout);
  });
}

}  // namespace akv::gateway
