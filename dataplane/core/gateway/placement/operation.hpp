// Base class for work that spans cards. An operation runs in rounds of at most one batch per card.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/reactor.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/io/write_counters.hpp"
#include "gateway/placement/context.hpp"
#include "gateway/placement/policy.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/limits.hpp"

namespace akv::gateway {

class PrefixRefresher;

// Its outstanding batches keep an operation alive, so its steps may capture `this`. Not thread-safe.
class Operation : public std::enable_shared_from_this<Operation> {
 public:
  virtual ~Operation() = default;
  Operation(const Operation&) = delete;
  Operation& operator=(const Operation&) = delete;

  // Finishes as soon as possible and keeps the results obtained so far.
  void abort(Outcome reason);

 protected:
  using Step = std::function<void()>;
  using BatchHandler = std::function<void(Slot, const Batch&)>;

  Operation(const PlacementContext& context, UsableCards cards, std::shared_ptr<const Keyspace> keyspace,
            std::uint64_t session_id);

  // Called once. `abort_reason` is set if the operation did not run to its end.
  virtual void on_finished(std::optional<Outcome> abort_reason) = 0;
  // Called after on_finished() if has_late_batches() was true then, once all buffers are free.
  virtual void on_released() {}
  // Called for each key that a lookup finds.
  virtual void on_located(const BatchEntry& /*entry*/) {}

  // True if lookups wait for a slow card even without a hint that it has the keys.
  [[nodiscard]] virtual bool expects_keys() const noexcept { return false; }

  void finish();
  // Removes a card from cards().writable().
  void mark_failed(Slot slot) noexcept { cards_.failed |= mask_of(slot); }
  // Replaces the deadline, at which the operation aborts.
  void set_timeout(std::chrono::nanoseconds timeout);

  // The next round's batch for a card. The caller adds at least one entry.
  [[nodiscard]] Batch& batch_for(Slot slot, Op op);
  // Submits those batches, calls `on_batch` as each one finishes, and then `next` unless aborted.
  void run_round(BatchHandler on_batch, Step next);
  // Runs `plan` over `keys` and then calls `next` unless aborted. lookup() has the result.
  void run_lookup(std::vector<kv::EngineKey> keys, Lookup plan, Step next);
  // The hinted card of the last key that has a hint. It is the most likely to hold the earlier keys too.
  [[nodiscard]] std::optional<Slot> likely_card(const std::vector<kv::EngineKey>& keys) const noexcept;

  [[nodiscard]] const Lookup& lookup() const noexcept { return lookup_; }
  // The cards that failed a lookup with an error or a disconnect, rather than by being slow.
  [[nodiscard]] SlotMask lookup_failures() const noexcept { return lookup_failures_; }
  [[nodiscard]] const PlacementContext& context() const noexcept { return context_; }
  [[nodiscard]] const UsableCards& cards() const noexcept { return cards_; }
  [[nodiscard]] std::uint64_t hash_of(const kv::EngineKey& key) const noexcept {
    return placement_hash(keyspace_->id, key);
  }
  [[nodiscard]] bool finished() const noexcept { return finished_; }
  [[nodiscard]] bool has_late_batches() const noexcept { return late_batches_ != 0; }

 private:
  void batch_finished(Slot slot, const Batch& batch);
  void batch_released();
  void cancel_round(Outcome reason);
  [[nodiscard]] std::size_t hinted_keys(Slot slot) const noexcept;
  void continue_lookup();
  [[nodiscard]] std::chrono::nanoseconds lookup_timeout(SlotMask queried) const noexcept;
  void ask_slow_cards_in_background();
  void record_lookup(Slot slot, const Batch& batch);
  void arm_lookup_timer(std::chrono::nanoseconds interval, int intervals_left);
  void time_out_lookups(std::chrono::nanoseconds interval);

  const PlacementContext& context_;
  UsableCards cards_;
  std::shared_ptr<const Keyspace> keyspace_;
  std::uint64_t session_id_;

  std::array<std::shared_ptr<Batch>, kSlots> next_round_;
  std::array<std::weak_ptr<Batch>, kSlots> cancellable_;
  std::size_t running_batches_{0};
  std::size_t late_batches_{0};
  BatchHandler on_batch_;
  Step after_round_;

  std::vector<kv::EngineKey> lookup_keys_;
  Lookup lookup_{Lookup::Goal::prefix, 0, 0};
  SlotMask lookup_failures_{0};
  Step after_lookup_;
  TimerId lookup_timer_{0};

  TimePoint deadline_{};
  TimerId deadline_timer_{0};
  std::optional<Outcome> abort_reason_;
  bool finished_{false};
};

}  // namespace akv::gateway
