// The link between a coroutine and the cards. Every request and every prefix copy runs on a Fanout.
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <coroutine>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "base/task.hpp"
#include "gateway/placement/context.hpp"

namespace akv::gateway {

// The finished batch of one card. Valid until the coroutine's next co_await.
struct CardResult {
  [[nodiscard]] std::size_t successes() const noexcept {
    return static_cast<std::size_t>(std::ranges::count(entries, Outcome::ok, &Entry::outcome));
  }

  Slot slot{0};
  std::span<const BatchEntry> entries;
};

// Runs one coroutine, which sends commands to the cards in rounds of at most one batch per card:
//
//   fanout.batch_for(slot, Op::get).add(key, tag);
//   fanout.submit();
//   while (fanout.busy())
//     record(co_await fanout.next_result());
//
// The rule for cancellation and lifetime is that THE COROUTINE ALWAYS RUNS TO COMPLETION.
//
// - abort() and the deadline only make the waits short: the running batches finish at once, with the results
//   that they have, and later rounds send nothing, not even to clean up on a card. The coroutine sees
//   aborted(), and restores the gateway's own state as usual.
// - The Fanout owns the coroutine, and the batches and the deadline timer own the Fanout, so the coroutine's
//   variables stay valid while it waits. A coroutine whose buffers may be in use by a card must await
//   released() before it returns.
//
// Used only on its worker's thread. Only the reactor resumes the coroutine, never a call to this class.
class Fanout : public std::enable_shared_from_this<Fanout> {
  enum class Event : std::uint8_t { result, release, wake_up };

  struct Awaiter {
    [[nodiscard]] bool await_ready() const noexcept { return ready; }
    void await_suspend(std::coroutine_handle<> coroutine) const noexcept {
      fanout.waiter_ = coroutine;
      fanout.awaited_ = event;
    }
    void await_resume() const noexcept {}

    Fanout& fanout;
    Event event;
    bool ready;
  };
  struct ResultAwaiter : Awaiter {
    [[nodiscard]] CardResult await_resume() const noexcept { return *fanout.result_; }
  };
  struct ResultOrAlarmAwaiter : Awaiter {
    [[nodiscard]] std::optional<CardResult> await_resume() const noexcept { return fanout.result_; }
  };

 public:
  // Must be owned by a shared_ptr. `session_id` is 0 for background work.
  Fanout(const PlacementContext& context, UsableCards cards, std::shared_ptr<const Keyspace> keyspace,
         std::uint64_t session_id);
  Fanout(const Fanout&) = delete;
  Fanout& operator=(const Fanout&) = delete;

  // Runs `task` up to its first wait, and aborts it after `timeout`.
  void start(Task<> task, std::chrono::nanoseconds timeout);
  // Replaces the deadline.
  void set_timeout(std::chrono::nanoseconds timeout);
  [[nodiscard]] std::chrono::nanoseconds time_left() const noexcept;
  // Cancels the running batches, whose unfinished entries get `reason`. Later calls do nothing.
  void abort(Outcome reason);
  [[nodiscard]] bool aborted() const noexcept { return abort_reason_.has_value(); }
  [[nodiscard]] std::optional<Outcome> abort_reason() const noexcept { return abort_reason_; }

  // The next round's batch for a card, or for kMemorySlot. The caller adds at least one entry.
  [[nodiscard]] Batch& batch_for(Slot slot, Op op);
  // Starts the round. The coroutine must await all results of the round before it waits for anything else.
  void submit();
  [[nodiscard]] bool busy() const noexcept { return running_batches_ != 0; }
  // Waits for the next batch to finish. Requires busy().
  [[nodiscard]] ResultAwaiter next_result() noexcept { return {{*this, Event::result, false}}; }
  // Like next_result(), but returns nullopt if the timer of set_alarm() expires first.
  [[nodiscard]] ResultOrAlarmAwaiter next_result_or_alarm() noexcept {
    return {{*this, Event::result, false}};
  }
  // Starts a timer that interrupts next_result_or_alarm(). The timer is cancelled when the round completes.
  void set_alarm(std::chrono::nanoseconds delay);
  // Submits the round and waits until it completes, ignoring the results.
  Task<> run_round();
  // The cards whose batch is running and has not been cancelled.
  [[nodiscard]] SlotMask pending_cards() const noexcept { return pending_cards_; }
  // Makes the pending batches of `cards` finish without waiting for the cards. next_result() still returns
  // each of these batches.
  void cancel(SlotMask cards, Outcome reason);

  // True if a batch has finished while its card may still access its buffers.
  [[nodiscard]] bool has_late_batches() const noexcept { return late_batches_ != 0; }
  // Waits until no card can access the buffers of a finished batch. The deadline does not apply, because a
  // buffer is released only when its card answers or disconnects.
  [[nodiscard]] Awaiter released() noexcept { return {*this, Event::release, !has_late_batches()}; }

  // Waits for wake() or an abort. Wake-ups may be spurious, so check the awaited condition in a loop.
  [[nodiscard]] Awaiter woken() noexcept { return {*this, Event::wake_up, aborted()}; }
  void wake();

  [[nodiscard]] const PlacementContext& context() const noexcept { return context_; }
  [[nodiscard]] const UsableCards& cards() const noexcept { return cards_; }
  // Removes a card from cards().writable().
  void mark_failed(Slot slot) noexcept { cards_.failed |= mask_of(slot); }
  [[nodiscard]] bool in_background() const noexcept { return session_id_ == 0; }
  [[nodiscard]] std::uint64_t hash_of(const kv::EngineKey& key) const noexcept {
    return placement_hash(keyspace_->id, key);
  }
  // See memory::Tier::find(). Requires a memory tier.
  [[nodiscard]] std::shared_ptr<const memory::Value> find_in_memory(const kv::EngineKey& key,
                                                                    memory::Tier::Use use) const {
    return context_.memory->find(keyspace_->keys.value_key(key), use);
  }
  // Returns an empty batch that belongs to no round.
  [[nodiscard]] std::shared_ptr<Batch> make_batch(Op op) const;

 private:
  // Moves a batch from the next round to the running round. Returns null if there is nothing to submit.
  [[nodiscard]] std::shared_ptr<Batch> begin_batch(Slot slot);
  void batch_finished(Slot slot, const Batch& batch);
  void batch_released();
  // Resumes the coroutine if it waits for `event`. The caller must hold a reference to this object.
  void resume(Event event);
  void clear_deadline_if_done() noexcept;

  const PlacementContext& context_;
  UsableCards cards_;
  std::shared_ptr<const Keyspace> keyspace_;
  std::uint64_t session_id_;

  std::array<std::shared_ptr<Batch>, kSlots + 1> next_round_;
  std::array<std::weak_ptr<Batch>, kSlots + 1> running_round_;  // weak, because the batches own this object
  SlotMask pending_cards_{0};
  std::size_t running_batches_{0};
  std::size_t late_batches_{0};
  TimerId alarm_timer_{0};

  TimePoint deadline_{};
  TimerId deadline_timer_{0};
  std::optional<Outcome> abort_reason_;

  std::coroutine_handle<> waiter_;  // the innermost coroutine, while it is suspended
  Event awaited_{Event::result};
  std::optional<CardResult> result_;
  Task<> task_;
};

}  // namespace akv::gateway
