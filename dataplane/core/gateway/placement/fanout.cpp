#include "gateway/placement/fanout.hpp"

#include <bit>
#include <utility>

#include "gateway/placement/prefix_refresher.hpp"

namespace akv::gateway {

Fanout::Fanout(const PlacementContext& context, UsableCards cards, std::shared_ptr<const Keyspace> keyspace,
               std::uint64_t session_id)
    : context_(context), cards_(std::move(cards)), keyspace_(std::move(keyspace)), session_id_(session_id) {}

void Fanout::start(Task<> task, std::chrono::nanoseconds timeout) {
  task_ = std::move(task);
  set_timeout(timeout);
  task_.start();
  clear_deadline_if_done();
}

void Fanout::resume(Event event) {
  if (!waiter_ || awaited_ != event) return;
  std::exchange(waiter_, {}).resume();
  clear_deadline_if_done();
}

void Fanout::clear_deadline_if_done() noexcept {
  if (task_.done()) context_.reactor.cancel(deadline_timer_);
}

void Fanout::set_timeout(std::chrono::nanoseconds timeout) {
  deadline_ = context_.reactor.now() + timeout;
  context_.reactor.cancel(deadline_timer_);
  deadline_timer_ =
      context_.reactor.call_at(deadline_, [self = shared_from_this()] { self->abort(Outcome::deadline); });
}

std::chrono::nanoseconds Fanout::time_left() const noexcept {
  return deadline_ - context_.reactor.now();
}

void Fanout::abort(Outcome reason) {
  if (aborted()) return;
  abort_reason_ = reason;
  cancel(pending_cards_, reason);
  if (const auto batch = running_round_[kMemorySlot].lock()) context_.dispatcher.cancel(batch, reason);
  if (waiter_ && awaited_ == Event::wake_up) wake();
}

// Resumption is deferred, so that a long chain of coroutines that wake each other does not grow the stack.
void Fanout::wake() {
  context_.reactor.defer([self = shared_from_this()] { self->resume(Event::wake_up); });
}

std::shared_ptr<Batch> Fanout::make_batch(Op op) const {
  auto batch = std::make_shared<Batch>();
  batch->op = op;
  batch->keyspace = keyspace_;
  batch->session_id = session_id_;
  return batch;
}

Batch& Fanout::batch_for(Slot slot, Op op) {
  auto& batch = next_round_[slot];
  if (batch == nullptr) batch = make_batch(op);
  return *batch;
}

void Fanout::submit() {
  for (std::size_t i = 0; i < kSlots; ++i) {
    // A lookup uses the first card that reports the key. Each gateway queries the cards in a different order,
    // which spreads reads over the copies of a block.
    const auto slot = static_cast<Slot>((i ^ context_.limits.gateway_seed) % kSlots);
    const auto batch = begin_batch(slot);
    if (batch == nullptr) continue;
    pending_cards_ |= mask_of(slot);
    context_.dispatcher.submit(cards_.serial(slot), batch);
  }
  // The tier comes last, so that its copies overlap with the cards' work.
  if (const auto batch = begin_batch(kMemorySlot)) context_.dispatcher.submit_to_memory(batch);
}

std::shared_ptr<Batch> Fanout::begin_batch(Slot slot) {
  auto batch = std::exchange(next_round_[slot], nullptr);
  if (batch == nullptr || aborted()) return nullptr;
  batch->on_finished = [self = shared_from_this(), slot](const Batch& done) {
    self->batch_finished(slot, done);
  };
  batch->on_released = [self = shared_from_this()] { self->batch_released(); };
  running_round_[slot] = batch;
  ++running_batches_;
  return batch;
}

Task<> Fanout::run_round() {
  submit();
  while (busy())
    static_cast<void>(co_await next_result());
}

void Fanout::cancel(SlotMask cards, Outcome reason) {
  SlotMask remaining = cards & pending_cards_;
  pending_cards_ &= ~cards;
  for (; remaining != 0; remaining &= remaining - 1) {
    const auto slot = static_cast<Slot>(std::countr_zero(remaining));
    if (const auto batch = running_round_[slot].lock()) context_.dispatcher.cancel(batch, reason);
  }
}

void Fanout::set_alarm(std::chrono::nanoseconds delay) {
  alarm_timer_ = context_.reactor.call_after(delay, [self = shared_from_this()] {
    self->result_.reset();
    self->resume(Event::result);
  });
}

void Fanout::batch_finished(Slot slot, const Batch& batch) {
  running_round_[slot].reset();
  if (slot != kMemorySlot) {
    pending_cards_ &= ~mask_of(slot);
    context_.refresher.observe(batch);
  }
  if (batch.late) ++late_batches_;
  if (--running_batches_ == 0) context_.reactor.cancel(std::exchange(alarm_timer_, 0));
  result_ = CardResult{.slot = slot, .entries = batch.entries};
  resume(Event::result);
}

void Fanout::batch_released() {
  if (--late_batches_ == 0) resume(Event::release);
}

}  // namespace akv::gateway
