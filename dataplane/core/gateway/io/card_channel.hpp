// One worker's channel to one card: turns batches into commands and bounds the commands in flight.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_set.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/io/command.hpp"
#include "gateway/io/drr_scheduler.hpp"
#include "gateway/io/transfer_pause.hpp"
#include "gateway/io/write_counters.hpp"
#include "gateway/protocol/limits.hpp"

namespace akv::gateway {

// Receives batch events on the executing worker, never from inside submit() or cancel().
class BatchSink {
 public:
  virtual void batch_finished(const std::shared_ptr<Batch>& batch) noexcept = 0;
  // Called after batch_finished() if Batch::late is set, once no command can access the batch's buffers.
  virtual void batch_released(const std::shared_ptr<Batch>& batch) noexcept = 0;
  // Called when a GET has verified an entry, without waiting for the batch.
  virtual void value_read(const Batch& batch, const BatchEntry& entry) noexcept = 0;

 protected:
  ~BatchSink() = default;
};

// The referenced objects must outlive the channel.
struct ChannelContext {
  Reactor& reactor;
  card::CardSet& cards;
  std::size_t worker;
  const Limits& limits;
  BatchSink& sink;
  WriteCounters& write_counters;
};

class CardChannel {
 public:
  CardChannel(const ChannelContext& context, std::string serial);
  ~CardChannel();
  CardChannel(const CardChannel&) = delete;
  CardChannel& operator=(const CardChannel&) = delete;

  // Queues a batch with at least one entry.
  void submit(std::shared_ptr<Batch> batch);
  // Finishes a batch with Batch::cancelled without waiting for the card. Unresolved entries fail with
  // `reason`.
  void cancel(const std::shared_ptr<Batch>& batch, Outcome reason);
  // Submits commands and reports finished batches. Call it periodically while !idle(), because the channel is
  // not notified when the card's queue changes or heap memory becomes free.
  void poll();
  // True if nothing is queued or in flight. Only then may the channel be destroyed while the card is in use.
  [[nodiscard]] bool idle() const noexcept;

 private:
  class PooledCommand;

  // The queued and running commands of one kind: reads, writes or lookups. A link is full duplex, so reads
  // and writes each have their own window of bytes in flight. Lookups are not limited by either window.
  struct Lane {
    DrrScheduler scheduler;
    std::uint32_t commands{0};  // commands in flight: submitted, and neither released nor detached
    std::uint64_t bytes{0};     // sum of window_share() over those commands
  };

  void on_completed(Command& command, const card::IoResult& result) noexcept;
  void on_detached(Command& command) noexcept;
  void on_released(Command& command) noexcept;
  void leave_lane(const Command& command) noexcept;

  void discard_abandoned_regions();
  void submit_commands();
  [[nodiscard]] Lane* next_lane(const card::IoQueue& queue, bool transfers_paused) noexcept;
  [[nodiscard]] Lane& lane_of(const Batch& batch) noexcept;
  [[nodiscard]] std::uint32_t inflight() const noexcept {
    return lookups_.commands + reads_.commands + writes_.commands + backlog_.commands;
  }
  [[nodiscard]] bool transfers_waiting() const noexcept {
    return !reads_.scheduler.empty() || !writes_.scheduler.empty() || !backlog_.scheduler.empty();
  }
  void schedule(const std::shared_ptr<Batch>& batch) { lane_of(*batch).scheduler.add(batch); }
  void unschedule(Batch& batch) { lane_of(batch).scheduler.remove(batch); }
  void serve(card::IoQueue& queue, std::shared_ptr<Batch> batch);
  void wait_for_heap(const EntryRef& target);
  void send(card::IoQueue& queue, Command& command);
  void fail_unresolved(const std::shared_ptr<Batch>& batch, Outcome reason);
  void fail_queued();
  void finish(const std::shared_ptr<Batch>& batch);
  [[nodiscard]] card::IoQueue* card_queue() const noexcept {
    return context_.cards.queue(context_.worker, serial_);
  }
  [[nodiscard]] Command& acquire();
  void recycle(Command& command) noexcept;

  ChannelContext context_;
  std::string serial_;
  Completions completions_;
  Lane lookups_;
  Lane reads_;
  Lane writes_;
  Lane backlog_;  // separate from writes_, so that no client's PUT waits while this lane yields
  std::uint64_t reads_since_backlog_{0};
  std::vector<std::shared_ptr<Batch>> waiting_for_heap_;  // scheduled again at each poll
  std::vector<std::unique_ptr<PooledCommand>> pool_;
  std::vector<Command*> free_commands_;
  Command* blocked_{nullptr};      // prepared, but the card's queue was full
  std::uint32_t detached_{0};      // ended commands whose buffers a drive or the card still uses
  std::uint32_t long_lookups_{0};  // unfinished batches that have long_lookup set
  TransferPause pause_;
  TimerId retry_timer_{0};
  DeferredTask poll_;
};

}  // namespace akv::gateway
