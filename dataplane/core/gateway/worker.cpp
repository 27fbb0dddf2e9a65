#include "gateway/worker.hpp"

#include <algorithm>
#include <bit>
#include <system_error>
#include <utility>

#include "base/events.hpp"
#include "gateway/io/memory_fill.hpp"
#include "gateway/io/split_batch.hpp"

namespace akv::gateway {

Worker::Worker(std::size_t index, SharedState& shared)
    : index_(index),
      shared_(shared),
      counters_(shared.counters[index]),
      placement_context_{.reactor = reactor_,
                         .dispatcher = *this,
                         .limits = shared.limits,
                         .counters = counters_,
                         .hints = shared.hints,
                         .write_counters = shared.write_counters,
                         .pending_copies = shared.pending_copies,
                         .memory = shared.memory_tier.get(),
                         .refresher = refresher_,
                         .background_lookups = background_lookups_,
                         .late_cards = late_cards_},
      copier_(placement_context_, *shared.inline_memory, shared.prefix_copies),
      router_(placement_context_, copier_, shared.backlog),
      memory_channel_(reactor_, shared.memory_tier.get(), *this),
      destroy_closed_(reactor_, [this] { closed_.clear(); }) {
  reactor_.export_busy_time(counters_.cell(Counter::busy_ns));
}

// Sessions are destroyed without close(), which would call into cards and workers that may already be
// destroyed.
Worker::~Worker() = default;

void Worker::connect(card::CardSet& cards, std::vector<Worker*> workers, PollMode poll_mode) {
  cards_ = &cards;
  workers_ = std::move(workers);
  poll_mode_ = poll_mode;
  reactor_.set_poll_mode(poll_mode);
}

template <typename Function>
void Worker::run_on(std::size_t worker, Function task) {
  if (worker == index_) return task();
  // An unbounded post is safe: each session's limit on outstanding requests bounds the number of batches, and
  // each batch posts few tasks.
  workers_[worker]->reactor_.post_unbounded(std::move(task));
}

void Worker::adopt(ClientSocket socket) {
  if (shared_.sessions.load(std::memory_order_relaxed) >= shared_.limits.max_sessions) {
    counters_.add(Counter::sessions_refused);
    const auto oldest = std::ranges::find_if_not(sessions_, &Session::established);
    if (oldest == sessions_.end()) return;
    (*oldest)->close();
  }
  const SessionContext context{
      .reactor = reactor_, .shared = shared_, .counters = counters_, .host = *this, .router = router_};
  try {
    sessions_.push_back(std::make_unique<Session>(context, std::move(socket)));
  } catch (const std::system_error& error) {
    counters_.add(Counter::sessions_refused);
    log_event(Level::warning, "session_refused", {{"reason", std::string_view(error.what())}});
  }
  arm_tick();
}

void Worker::session_closed(Session& session) noexcept {
  const auto position =
      std::ranges::find_if(sessions_, [&](const auto& other) { return other.get() == &session; });
  closed_.push_back(std::move(*position));
  sessions_.erase(position);
  destroy_closed_.request();
}

void Worker::check_session_secrets() {
  for (const auto& session : sessions_)
    session->check_secret();
}

void Worker::shut_down_sessions() {
  for (const auto& session : sessions_)
    session->shut_down();
}

void Worker::close_sessions() {
  while (!sessions_.empty())
    sessions_.back()->close();
}

void Worker::set_routing(std::shared_ptr<const Routing> routing) {
  routing_ = std::move(routing);
  remove_unused_channels();
}

// Removes the idle channels to cards that are no longer routable. This also runs on every tick, because a
// request that started under an older plan can open such a channel.
void Worker::remove_unused_channels() {
  std::erase_if(channels_, [this](const auto& item) {
    return item.second->idle() && !routing_->is_routable(item.first);
  });
}

bool Worker::idle() const noexcept {
  return memory_channel_.idle() &&
         std::ranges::all_of(channels_, [](const auto& item) { return item.second->idle(); });
}

bool Worker::is_connected(std::string_view serial) noexcept {
  const auto worker = cards_->serving_worker(index_, serial);
  if (worker != index_) return worker.has_value();
  const card::IoQueue* const queue = cards_->queue(index_, serial);
  return queue != nullptr && queue->ready();
}

// Returns the routable cards that are connected now. A card that loses its connection, or whose circuit
// breaker opens, is thus skipped without waiting for a new plan.
UsableCards Worker::usable_cards() {
  UsableCards usable{.routing = routing_};
  for (Slot slot = 0; slot < kSlots; ++slot) {
    const auto& serial = routing_->routable[slot];
    if (!serial || !is_connected(*serial)) continue;
    usable.mask |= mask_of(slot);
    const card::CardCondition condition = cards_->condition(index_, *serial);
    usable.capacities[slot] = condition.capacity_bytes;
    if (condition.is_software) usable.software |= mask_of(slot);
    if (condition.slow.any) usable.slow |= mask_of(slot);
    if (condition.slow.lookups) usable.slow_lookups |= mask_of(slot);
    if (condition.slow.progressing) usable.progressing |= mask_of(slot);
    if (condition.slow.congested) usable.congested |= mask_of(slot);
    usable.lookup_latencies[slot] = condition.slow.lookup_latency;
  }
  return usable;
}

void Worker::submit(const std::string& serial, const std::shared_ptr<Batch>& batch) {
  const bool ordered = batch->op == Op::put && !batch->markers;
  const std::uint64_t card_size = ordered ? cards_->condition(index_, serial).capacity_bytes : 0;
  if (card_size != 0) return put_order_.add(serial, batch, put_window(card_size));
  start(serial, batch);
}

void Worker::count_prompt_hits(const std::string& serial, std::uint64_t blocks) noexcept {
  if (card::IoQueue* const queue = cards_->queue(index_, serial)) queue->count_prompt_hits(blocks);
}

// Sends the batch to a worker that has a queue to the card, because a card may grant fewer queues than there
// are workers. If no worker has a queue, this worker's channel fails the batch.
void Worker::start(const std::string& serial, const std::shared_ptr<Batch>& batch) {
  const auto worker = cards_->serving_worker(index_, serial);
  if (worker && SplitBatch::is_large(*batch) && spread(serial, batch)) return;
  submit_to(worker.value_or(index_), serial, batch);
}

// Splits the batch and assigns its sub-batches to the workers round-robin. Returns false if the batch cannot
// be split. The rotation continues across batches, because a client may send a large call as frames of one
// block each.
bool Worker::spread(const std::string& serial, const std::shared_ptr<Batch>& batch) {
  const card::CardCondition condition = cards_->condition(index_, serial);
  const card::IoQueue* const queue = cards_->queue(index_, serial);
  const auto round_trip = queue != nullptr ? queue->round_trip() : std::chrono::microseconds(0);
  const SplitLimits limits{.workers = static_cast<std::uint32_t>(std::popcount(condition.serving_workers)),
                           .window = card_window(shared_.limits, round_trip),
                           .card_size = condition.capacity_bytes};
  const auto submit_sub_batch = [this, serial, serving = condition.serving_workers](const auto& sub_batch) {
    do {
      sub_batch_worker_ = (sub_batch_worker_ + 1) % workers_.size();
    } while ((serving >> sub_batch_worker_ & 1U) == 0);
    submit_to(sub_batch_worker_, serial, sub_batch);
  };
  return SplitBatch::start(batch, limits, submit_sub_batch);
}

void Worker::submit_to(std::size_t worker, const std::string& serial, const std::shared_ptr<Batch>& batch) {
  batch->home_worker = index_;
  batch->executing_worker = worker;
  run_on(worker, [executor = workers_[worker], serial, batch] { executor->execute(serial, batch); });
}

// A large batch is spread over all workers, because a copy is limited by one core.
void Worker::submit_to_memory(const std::shared_ptr<Batch>& batch) {
  const SplitLimits limits{.workers = static_cast<std::uint32_t>(workers_.size()),
                           .window = shared_.limits.card_bytes};
  const auto submit_sub_batch = [this](const auto& sub_batch) {
    memory_worker_ = (memory_worker_ + 1) % workers_.size();
    submit_to_memory_on(memory_worker_, sub_batch);
  };
  if (SplitBatch::is_large(*batch) && SplitBatch::start(batch, limits, submit_sub_batch)) return;
  submit_to_memory_on(index_, batch);
}

void Worker::submit_to_memory_on(std::size_t worker, const std::shared_ptr<Batch>& batch) {
  batch->home_worker = index_;
  batch->executing_worker = worker;
  run_on(worker, [executor = workers_[worker], batch] {
    executor->begin_batch(*batch);
    executor->memory_channel_.submit(batch);
  });
}

void Worker::execute(const std::string& serial, const std::shared_ptr<Batch>& batch) {
  auto& channel = channels_[serial];
  if (channel == nullptr) {
    const ChannelContext context{.reactor = reactor_,
                                 .cards = *cards_,
                                 .worker = index_,
                                 .limits = shared_.limits,
                                 .sink = *this,
                                 .write_counters = shared_.write_counters};
    channel = std::make_unique<CardChannel>(context, serial);
  }
  begin_batch(*batch);
  channel->submit(batch);
  arm_tick();
}

// Turns adaptive polling off while sub-batches run. Polling does not speed up a pipelined transfer, and would
// use a whole core on every worker.
void Worker::begin_batch(const Batch& batch) {
  if (batch.is_sub_batch() && ++executing_sub_batches_ == 1 && poll_mode_ == PollMode::adaptive)
    reactor_.set_poll_mode(PollMode::sleep);
}

void Worker::cancel(const std::shared_ptr<Batch>& batch, Outcome reason) {
  // A batch that still waits in put_order_ is passed to this worker's channel, so that the cancellation below
  // fails it before any command is sent.
  if (const auto serial = put_order_.take(*batch)) submit_to(index_, *serial, batch);
  if (const auto split = batch->split.lock())
    return split->cancel(reason, [this, reason](const auto& sub_batch) { cancel(sub_batch, reason); });
  run_on(batch->executing_worker, [batch, reason] {
    batch->cancelled = true;
    if (batch->channel != nullptr) batch->channel->cancel(batch, reason);
  });
}

void Worker::batch_finished(const std::shared_ptr<Batch>& batch) noexcept {
  if (batch->is_sub_batch() && --executing_sub_batches_ == 0) reactor_.set_poll_mode(poll_mode_);
  run_on(batch->home_worker, [batch] { batch->report_finished(); });
}

void Worker::batch_released(const std::shared_ptr<Batch>& batch) noexcept {
  run_on(batch->home_worker, [batch] { batch->report_released(); });
}

void Worker::value_read(const Batch& batch, const BatchEntry& entry) noexcept {
  if (entry.fill) {
    if (!entry.fill->is_captured()) counters_.add(Counter::memory_fills_skipped);
    entry.fill->publish(entry.link);
  }
  if (!entry.copy) return;
  run_on(batch.home_worker, [home = workers_[batch.home_worker],
                             value = ReadCopier::Value{batch.keyspace, entry.key, entry.link, entry.copy,
                                                       reactor_.now()}] { home->read_copier_.add(value); });
}

void Worker::tick() {
  tick_timer_ = 0;
  // Iterate backwards, because a session that closes removes itself from sessions_.
  for (std::size_t i = sessions_.size(); i-- > 0;)
    sessions_[i]->check_timeouts();
  for (const auto& [serial, channel] : channels_) {
    if (!channel->idle()) channel->poll();
  }
  remove_unused_channels();
  arm_tick();
}

// The tick runs only while there are sessions or commands, so that an idle worker does not wake up.
void Worker::arm_tick() {
  if (tick_timer_ != 0 || (sessions_.empty() && idle())) return;
  tick_timer_ = reactor_.call_after(shared_.limits.tick, [this] { tick(); });
}

}  // namespace akv::gateway
