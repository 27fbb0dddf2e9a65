#include "gateway/io/card_channel.hpp"

#include <algorithm>
#include <optional>
#include <utility>

namespace akv::gateway {
namespace {

// Reads have priority over the backlog, which keeps this small share so that it cannot starve.
constexpr std::uint64_t kReadsPerBacklogWrite = 8;
// Fixed costs that the DrrScheduler charges per command, in bytes, in addition to the bytes transferred.
constexpr std::size_t kCommandCost = 4096;
constexpr std::size_t kExistCost = 256;
// 1 / kLookupShare of Limits::card_commands is reserved for lookups.
constexpr std::uint32_t kLookupShare = 16;
// Up to this many workers of a split batch share one card_window() of bytes in flight. Each further worker
// adds half a window, which keeps that worker busy for the 2 ms that a loaded drive may take.
constexpr std::uint64_t kMaxWindowSharers = 4;

struct Work {
  std::uint32_t index{0};
  std::uint16_t fragment{0};
};

// Returns the entry and fragment for the batch's next command, or nullopt if the batch has nothing to submit.
std::optional<Work> next_work(Batch& batch) {
  while (!batch.fragmented.empty()) {
    const std::uint32_t index = batch.fragmented.back();
    BatchEntry& entry = batch.entries[index];
    Fragments& fragments = *entry.fragments;
    const std::uint16_t fragment =
        fragments.next < fragments.split.count() ? fragments.next++ : std::uint16_t{0};
    if (entry.resolved() || fragments.next == fragments.split.count()) batch.fragmented.pop_back();
    if (!entry.resolved()) return Work{index, fragment};
  }
  while (!batch.retries.empty()) {
    const std::uint32_t index = batch.retries.front();
    batch.retries.pop_front();
    if (!batch.entries[index].resolved()) return Work{index, 0};
  }
  while (batch.next < batch.entries.size()) {
    const std::uint32_t index = batch.next++;
    if (!batch.entries[index].resolved()) return Work{index, 0};
  }
  return std::nullopt;
}

Outcome to_outcome(card::IoStatus status) noexcept {
  switch (status) {
    case card::IoStatus::ok:
    case card::IoStatus::key_exists:
      return Outcome::ok;
    case card::IoStatus::not_found:
      return Outcome::not_found;
    case card::IoStatus::too_large:
      return Outcome::too_large;
    case card::IoStatus::no_space:
      return Outcome::no_space;
    case card::IoStatus::timeout:
      return Outcome::timeout;
    case card::IoStatus::busy:
    case card::IoStatus::disconnected:
      return Outcome::disconnected;
    case card::IoStatus::withdrawn:
      return Outcome::cancelled;
    case card::IoStatus::source_lost:
      return Outcome::memory_lost;
    case card::IoStatus::expired:
      return Outcome::behind_gap;
    case card::IoStatus::error:
      break;
  }
  return Outcome::card_error;
}

Outcome prepare(Command& command, std::uint32_t max_value_bytes) {
  if (command.entry().lease_revoked()) return Outcome::cancelled;
  switch (command.target.batch->op) {
    case Op::put:
      return prepare_put(command, max_value_bytes);
    case Op::get:
      return prepare_get(command, max_value_bytes);
    case Op::exists:
      command.set_op(card::IoOp::exist);
      break;
    case Op::remove:
      prepare_delete(command);
      break;
  }
  return Outcome::pending;
}

Outcome complete(Command& command, const card::IoResult& result) {
  const Outcome outcome = to_outcome(result.status);
  switch (command.target.batch->op) {
    case Op::put:
      return complete_put(command, outcome, result);
    case Op::get:
      return complete_get(command, outcome, result);
    case Op::remove:
      return complete_delete(command, outcome, result.value_size);
    case Op::exists:
      break;
  }
  return outcome;
}

// Returns true for every command of a PUT or DELETE, including the reads that precede the actual write.
bool is_write(const Command& command) noexcept {
  return command.target.batch->op == Op::put || command.target.batch->op == Op::remove;
}

bool uses_buffer(const Command& command) noexcept {
  return !command.entry().buffer.empty();
}

// Returns the bytes that a command counts against its lane's limit on bytes in flight (the window).
//
// Bytes in flight on any connection to the card delay lookups. The commands of a split batch therefore count
// as more than their size, so that its workers share a window instead of filling one window each. The scaling
// stops at half a window, so that each worker can have two commands in flight.
std::uint64_t window_share(const Command& command, const Limits& limits) noexcept {
  const std::uint64_t weight = command.weight();
  const std::uint64_t workers = command.target.batch->sharing_workers;
  const std::uint64_t half_windows = 2 + workers - std::min(workers, kMaxWindowSharers);
  return std::max(weight, std::min(2 * weight * workers / half_windows, limits.card_bytes / 2));
}

// Returns the number of commands that a lane with `lane_bytes` in flight may have even if its window is full.
//
// One large value can fill the window, but the transfer of a value should overlap the drive's I/O and the
// checksums of other values. The more workers share a batch, the fewer commands each of them needs. The
// largest values get only two commands, because the card's queue would hold back further ones, and the
// lookups behind them.
std::uint32_t min_commands(const Batch& batch, std::uint64_t lane_bytes, const Limits& limits) noexcept {
  if (batch.sharing_workers > kMaxWindowSharers) return 1;
  if (batch.is_sub_batch() || lane_bytes >= limits.max_card_bytes / 2) return 2;
  return 4;
}

// Returns true if prepare() failed only because the heap budget is currently too full for a bounce buffer. An
// entry whose plaintext is also on the heap must not wait, because such entries could fill the heap and
// deadlock.
bool can_wait_for_heap(const Command& command, Outcome outcome) noexcept {
  const BatchEntry& entry = command.entry();
  const bool needs_bounce = entry.copy || (command.keyspace().encrypted() && entry.region != nullptr);
  return outcome == Outcome::memory_lost && command.target.batch->op == Op::put && needs_bounce &&
         !entry.memory_lost() && entry.buffer.size() <= command.keyspace().heap->limit();
}

// Returns true if no gateway of any version would have written the value that was read, which means that the
// card probably corrupted it.
bool is_corruption(const Entry& entry) noexcept {
  return entry.outcome == Outcome::not_authentic ||
         (entry.outcome == Outcome::invalid && entry.mismatch != kv::Mismatch::version);
}

// Reports to the card's queue whether a read returned corrupt or intact data. `before` is the entry's
// get_step before `result` was handled.
void report_verification(card::IoQueue& queue, const Command& command, const card::IoResult& result,
                         GetStep before) noexcept {
  const BatchEntry& entry = command.entry();
  const bool must_recheck = entry.get_step == GetStep::recheck && before != GetStep::recheck;
  if (is_corruption(entry) || (must_recheck && entry.mismatch != kv::Mismatch::version))
    return queue.report_corrupt();
  if (result.unchecked && entry.outcome == Outcome::ok) queue.report_intact();
}

}  // namespace

class CardChannel::PooledCommand final : public Command {
 public:
  explicit PooledCommand(CardChannel& channel) noexcept : channel_(channel) {}

  [[nodiscard]] bool withdrawn() const noexcept override { return entry().lease_revoked(); }
  void restarted() noexcept override { checksum.reset(); }
  void sending() noexcept override { seal_put(*this); }
  [[nodiscard]] std::optional<std::uint32_t> shared_crc() const noexcept override {
    return payload_crc(*this);
  }
  void arrived(std::uint32_t received) noexcept override {
    if (target.batch->op == Op::get && !entry().resolved()) checksum_received(*this, received);
  }
  void completed(const card::IoResult& result) noexcept override { channel_.on_completed(*this, result); }
  void detached() noexcept override { channel_.on_detached(*this); }
  void released() noexcept override { channel_.on_released(*this); }

 private:
  CardChannel& channel_;
};

CardChannel::CardChannel(const ChannelContext& context, std::string serial)
    : context_(context), serial_(std::move(serial)), poll_(context.reactor, [this] { poll(); }) {}

// Withholds the signal that a client's memory is free if a command may still access that memory. The client
// must then wait for this process to exit and for the arena::Fence. Commands remain at this point only if
// their card did not stop in time or a drive hangs.
CardChannel::~CardChannel() {
  context_.reactor.cancel(retry_timer_);
  for (const auto& command : pool_) {
    if (command->target.batch == nullptr) continue;
    const BatchEntry& entry = command->entry();
    if (entry.unreleased != 0 && entry.region != nullptr) entry.region->lease().withhold_release();
  }
}

bool CardChannel::idle() const noexcept {
  return lookups_.scheduler.empty() && !transfers_waiting() && waiting_for_heap_.empty() &&
         blocked_ == nullptr && inflight() == 0 && detached_ == 0 && completions_.batches.empty();
}

void CardChannel::submit(std::shared_ptr<Batch> batch) {
  batch->channel = this;
  batch->unresolved = static_cast<std::uint32_t>(batch->entries.size());
  batch->queued_at = context_.reactor.now();
  if (batch->long_lookup) ++long_lookups_;
  // Queue behind any batches that wait for heap memory, so that new batches cannot starve them.
  if (waiting_for_heap_.empty()) {
    schedule(batch);
  } else {
    waiting_for_heap_.push_back(std::move(batch));
  }
  poll_.request();
}

void CardChannel::cancel(const std::shared_ptr<Batch>& batch, Outcome reason) {
  // Compute the checksums before the client gets its reply. If the client then overwrites a buffer that a
  // card is reading, the stored value fails verification, and is a miss instead of a wrong block.
  if (batch->op == Op::put) {
    for (const auto& command : pool_) {
      if (command->target.batch == batch) seal_put(*command);
    }
  }
  fail_unresolved(batch, reason);
  completions_.check_done(*batch);
  poll_.request();
}

// Unmaps the regions of disconnected clients that a detached local read or write is still using.
// Otherwise one hung read would keep all of a dead engine's shared memory allocated, and
// unavailable to the restarted engine.
void CardChannel::discard_abandoned_regions() {
  for (const auto& command : pool_) {
    if (command->is_detached && command->entry().lease_revoked()) command->entry().region->discard();
  }
}

void CardChannel::poll() {
  if (detached_ != 0) discard_abandoned_regions();
  submit_commands();
  for (const auto& batch : std::exchange(completions_.batches, {}))
    finish(batch);
}

void CardChannel::submit_commands() {
  for (const auto& batch : std::exchange(waiting_for_heap_, {}))
    schedule(batch);
  card::IoQueue* const queue = card_queue();
  if (queue == nullptr || !queue->ready()) return fail_queued();
  if (Command* const command = std::exchange(blocked_, nullptr)) send(*queue, *command);
  const bool paused = pause_.update(long_lookups_ != 0, queue->congested(), context_.reactor.now());
  while (Lane* const lane = next_lane(*queue, paused))
    serve(*queue, lane->scheduler.current());
  // No event signals that a pause has expired or that a window has grown, so a timer retries the transfers.
  const bool throttled =
      paused || !queue->has_capacity(card::IoOp::retrieve) || !queue->has_capacity(card::IoOp::store);
  if (!throttled || !transfers_waiting() || retry_timer_ != 0) return;
  retry_timer_ = context_.reactor.call_after(TransferPause::kLinger, [this] {
    retry_timer_ = 0;
    poll();
  });
}

// Among the lanes that have work and free capacity, returns the lane with the fewest commands in flight.
// Returns null if no lane may submit.
CardChannel::Lane* CardChannel::next_lane(const card::IoQueue& queue, bool transfers_paused) noexcept {
  const std::uint32_t limit = context_.limits.card_commands;
  if (blocked_ != nullptr || inflight() >= limit) return nullptr;
  Lane* next = lookups_.scheduler.empty() ? nullptr : &lookups_;
  if (transfers_paused || inflight() - lookups_.commands >= limit - limit / kLookupShare) return next;
  const std::uint64_t window = card_window(context_.limits, queue.round_trip());
  const bool has_reads = reads_.commands != 0 || !reads_.scheduler.empty();
  for (Lane* const lane : {&reads_, &writes_, &backlog_}) {
    const card::IoOp op = lane == &reads_ ? card::IoOp::retrieve : card::IoOp::store;
    const bool yields = lane == &backlog_ && has_reads && reads_since_backlog_ < kReadsPerBacklogWrite;
    if (lane->scheduler.empty() || !queue.has_capacity(op) || yields) continue;
    const bool needs_more =
        lane->commands < min_commands(*lane->scheduler.current(), lane->bytes, context_.limits);
    const bool ready = lane->bytes < window || needs_more;
    if (ready && (next == nullptr || lane->commands < next->commands)) next = lane;
  }
  return next;
}

CardChannel::Lane& CardChannel::lane_of(const Batch& batch) noexcept {
  if (batch.op == Op::exists || batch.markers) return lookups_;
  if (batch.yields_to_reads) return backlog_;
  return batch.op == Op::get ? reads_ : writes_;
}

// Advances a batch by one command.
void CardChannel::serve(card::IoQueue& queue, std::shared_ptr<Batch> batch) {
  EntryRef target{.batch = std::move(batch)};
  const auto work = next_work(*target.batch);
  if (!work) return unschedule(*target.batch);
  target.index = work->index;
  Command& command = acquire();
  command.target = std::move(target);
  command.fragment = work->fragment;
  if (const Outcome outcome = prepare(command, queue.max_value_bytes()); outcome != Outcome::pending) {
    if (can_wait_for_heap(command, outcome)) {
      wait_for_heap(command.target);
    } else {
      completions_.resolve(command.target, outcome);
    }
    return recycle(command);
  }
  const Batch& served = *command.target.batch;
  const std::uint64_t cost = command.op == card::IoOp::exist ? kExistCost : kCommandCost + command.weight();
  lane_of(served).scheduler.charge(static_cast<std::int64_t>(cost));
  command.queued_for = context_.reactor.now() - served.queued_at;
  send(queue, command);
}

void CardChannel::wait_for_heap(const EntryRef& target) {
  target.batch->retries.push_front(target.index);
  unschedule(*target.batch);
  waiting_for_heap_.push_back(target.batch);
}

void CardChannel::send(card::IoQueue& queue, Command& command) {
  // Drop the command if its entry failed while the card's queue was full, because the buffer may have been
  // reused.
  if (command.entry().resolved()) return recycle(command);
  if (!queue.submit(command)) {
    blocked_ = &command;
    return;
  }
  Lane& lane = lane_of(*command.target.batch);
  ++lane.commands;
  if (&lane == &reads_) ++reads_since_backlog_;
  if (&lane == &backlog_) reads_since_backlog_ = 0;
  lane.bytes += window_share(command, context_.limits);
  if (is_write(command))
    context_.write_counters.begin_write(context_.write_counters.hash(command.entry().key));
  if (!uses_buffer(command)) return;
  ++command.target.batch->unanswered;
  ++command.target.batch->unreleased;
  ++command.entry().unreleased;
}

void CardChannel::on_completed(Command& command, const card::IoResult& result) noexcept {
  Batch& batch = *command.target.batch;
  if (uses_buffer(command)) --batch.unanswered;
  if (!command.entry().resolved()) {
    const GetStep step = command.entry().get_step;
    const Outcome outcome = complete(command, result);
    if (outcome != Outcome::pending) completions_.resolve(command.target, outcome);
    if (batch.op == Op::get && outcome != Outcome::pending) {
      if (outcome == Outcome::ok) context_.sink.value_read(batch, command.entry());
      command.entry().copy.reset();
      command.entry().fill.reset();
    }
    if (card::IoQueue* const queue = card_queue()) report_verification(*queue, command, result, step);
    if (!batch.fragmented.empty() || !batch.retries.empty()) schedule(command.target.batch);
  }
  command.checksum.reset();
  completions_.check_done(batch);
  poll_.request();
}

void CardChannel::leave_lane(const Command& command) noexcept {
  Lane& lane = lane_of(*command.target.batch);
  --lane.commands;
  lane.bytes -= window_share(command, context_.limits);
}

// Called when the command has ended, but a drive or the card still uses the command's buffer. Stops
// counting the command as in flight, so that it does not reduce the capacity of the card's next connection.
void CardChannel::on_detached(Command& command) noexcept {
  leave_lane(command);
  command.is_detached = true;
  ++detached_;
  poll_.request();
}

void CardChannel::on_released(Command& command) noexcept {
  if (std::exchange(command.is_detached, false)) {
    --detached_;
  } else {
    leave_lane(command);
  }
  if (is_write(command)) context_.write_counters.end_write(context_.write_counters.hash(command.entry().key));
  if (uses_buffer(command)) {
    Batch& batch = *command.target.batch;
    --command.entry().unreleased;
    if (--batch.unreleased == 0 && batch.late) context_.sink.batch_released(command.target.batch);
  }
  recycle(command);
  poll_.request();
}

void CardChannel::finish(const std::shared_ptr<Batch>& batch) {
  unschedule(*batch);
  for (BatchEntry& entry : batch->entries)
    entry.late = entry.unreleased != 0;
  batch->late = batch->unreleased != 0;
  batch->channel = nullptr;
  if (batch->long_lookup && --long_lookups_ == 0) poll_.request();
  context_.sink.batch_finished(batch);
}

void CardChannel::fail_unresolved(const std::shared_ptr<Batch>& batch, Outcome reason) {
  for (EntryRef target{.batch = batch}; target.index < batch->entries.size(); ++target.index) {
    if (target.entry().resolved()) continue;
    const bool card_was_slow = reason == Outcome::deadline && target.entry().unreleased != 0;
    completions_.resolve(target, card_was_slow ? Outcome::timeout : reason);
  }
}

void CardChannel::fail_queued() {
  if (Command* const command = std::exchange(blocked_, nullptr)) {
    fail_unresolved(command->target.batch, Outcome::disconnected);
    recycle(*command);
  }
  for (Lane* const lane : {&lookups_, &reads_, &writes_, &backlog_}) {
    while (!lane->scheduler.empty()) {
      fail_unresolved(lane->scheduler.current(), Outcome::disconnected);
      unschedule(*lane->scheduler.current());
    }
  }
}

Command& CardChannel::acquire() {
  if (free_commands_.empty()) return *pool_.emplace_back(std::make_unique<PooledCommand>(*this));
  Command& command = *free_commands_.back();
  free_commands_.pop_back();
  return command;
}

void CardChannel::recycle(Command& command) noexcept {
  command.target = {};
  command.bounce = {};
  free_commands_.push_back(&command);
}

}  // namespace akv::gateway
