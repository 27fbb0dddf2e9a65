#include "gateway/worker.hpp"

#include <algorithm>
#include <system_error>
#include <utility>

#include "base/events.hpp"

namespace akv::gateway {
namespace {

constexpr auto kOutboxRetry = std::chrono::milliseconds(1);

}  // namespace

Worker::Worker(std::size_t index, SharedState& shared)
    : index_(index),
      shared_(shared),
      counters_(shared.counters[index]),
      operation_context_{.reactor = reactor_,
                         .dispatcher = *this,
                         .limits = shared.limits,
                         .counters = counters_,
                         .hints = shared.hints,
                         .generations = shared.generations,
                         .refresher = refresher_,
                         .background_lookups = background_lookups_},
      copier_(operation_context_, *shared.inline_memory, shared.prefix_copies),
      router_(operation_context_, copier_),
      destroy_closed_(reactor_, [this] { closed_.clear(); }) {
  reactor_.export_busy_time(counters_.cell(Counter::busy_ns));
}

// Sessions are dropped without close(), which would call into cards and workers that may be gone.
Worker::~Worker() = default;

void Worker::connect(card::CardSet& cards, std::vector<Worker*> workers) {
  cards_ = &cards;
  workers_ = std::move(workers);
  outboxes_.resize(workers_.size());
}

template <typename Task>
void Worker::run_on(std::size_t worker, Task task) {
  if (worker == index_) return task();
  outboxes_[worker].tasks.emplace_back(std::move(task));
  if (outboxes_[worker].retry == 0) flush_outbox(worker);
}

void Worker::flush_outbox(std::size_t worker) {
  Outbox& outbox = outboxes_[worker];
  while (!outbox.tasks.empty() && workers_[worker]->reactor_.post(outbox.tasks.front()))
    outbox.tasks.pop_front();
  outbox.retry =
      outbox.tasks.empty() ? 0 : reactor_.call_after(kOutboxRetry, [this, worker] { flush_outbox(worker); });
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

// An operation that started under an older plan can open a channel to a card that is no longer routable.
void Worker::remove_unused_channels() {
  std::erase_if(channels_, [this](const auto& item) {
    return item.second->idle() && !routing_->is_routable(item.first);
  });
}

bool Worker::idle() const noexcept {
  return std::ranges::all_of(channels_, [](const auto& item) { return item.second->idle(); });
}

bool Worker::is_connected(std::string_view serial) noexcept {
  const auto worker = cards_->serving_worker(index_, serial);
  if (worker != index_) return worker.has_value();
  const card::IoQueue* const queue = cards_->queue(index_, serial);
  return queue != nullptr && queue->ready();
}

// A card that loses its connection, or whose circuit breaker opens, is skipped before the plan reflects it.
UsableCards Worker::usable_cards() {
  UsableCards usable{.routing = routing_};
  for (Slot slot = 0; slot < kSlots; ++slot) {
    const auto& serial = routing_->routable[slot];
    if (!serial || !is_connected(*serial)) continue;
    usable.mask |= mask_of(slot);
    const card::CardCondition condition = cards_->condition(index_, *serial);
    usable.capacities[slot] = condition.capacity_bytes;
    if (condition.slow.any) usable.slow |= mask_of(slot);
    if (condition.slow.lookups) usable.slow_lookups |= mask_of(slot);
    usable.lookup_latencies[slot] = condition.slow.lookup_latency;
  }
  return usable;
}

// A card may grant fewer queues than there are workers. If no worker has one, the local channel fails the
// batch.
void Worker::submit(const std::string& serial, const std::shared_ptr<Batch>& batch) {
  batch->home_worker = index_;
  batch->executing_worker = cards_->serving_worker(index_, serial).value_or(index_);
  Worker* const executor = workers_[batch->executing_worker];
  run_on(batch->executing_worker, [executor, serial, batch] { executor->execute(serial, batch); });
}

void Worker::execute(const std::string& serial, const std::shared_ptr<Batch>& batch) {
  auto& channel = channels_[serial];
  if (channel == nullptr) {
    const ChannelContext context{.reactor = reactor_,
                                 .cards = *cards_,
                                 .worker = index_,
                                 .limits = shared_.limits,
                                 .sink = *this,
                                 .generations = shared_.generations};
    channel = std::make_unique<CardChannel>(context, serial);
  }
  channel->submit(batch);
  arm_tick();
}

void Worker::cancel(const std::shared_ptr<Batch>& batch, Outcome reason) {
  run_on(batch->executing_worker, [batch, reason] {
    if (batch->channel != nullptr) batch->channel->cancel(batch, reason);
  });
}

// The callbacks are cleared here so that what they own is destroyed on the home worker.
void Worker::batch_finished(const std::shared_ptr<Batch>& batch) noexcept {
  run_on(batch->home_worker, [batch] {
    if (!batch->late) batch->on_released = nullptr;
    std::exchange(batch->on_finished, nullptr)(*batch);
  });
}

void Worker::batch_released(const std::shared_ptr<Batch>& batch) noexcept {
  run_on(batch->home_worker, [batch] { std::exchange(batch->on_released, nullptr)(); });
}

void Worker::tick() {
  tick_timer_ = 0;
  // Backwards, because a session that closes removes itself.
  for (std::size_t i = sessions_.size(); i-- > 0;)
    sessions_[i]->check_timeouts();
  for (const auto& [serial, channel] : channels_) {
    if (!channel->idle()) channel->poll();
  }
  remove_unused_channels();
  arm_tick();
}

// A gateway without sessions or commands does not wake up.
void Worker::arm_tick() {
  if (tick_timer_ != 0 || (sessions_.empty() && idle())) return;
  tick_timer_ = reactor_.call_after(shared_.limits.tick, [this] { tick(); });
}

}  // namespace akv::gateway
