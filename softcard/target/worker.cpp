#include "softcard/target/worker.hpp"

#include <pthread.h>

#include <future>
#include <utility>

#include "softcard/target/connection.hpp"

namespace akv::softcard {

TimePoint next_deadline_check() noexcept {
  const auto now = Clock::now();
  return now - now.time_since_epoch() % kDeadlineCheckInterval + kDeadlineCheckInterval;
}

Worker::Worker(Reactor& reactor, const AsyncStoreFactory& open) : reactor_(reactor) {
  set_up(open);
}

Worker::Worker(const AsyncStoreFactory& open)
    : own_reactor_(std::make_unique<Reactor>()), reactor_(*own_reactor_) {
  std::packaged_task<void()> task([&] { set_up(open); });
  auto ready = task.get_future();
  thread_ = std::jthread([this, start = std::move(task)]() mutable {
    ::pthread_setname_np(::pthread_self(), "akv-card-io");
    start();
    if (!access_) return;
    reactor_.run();
    tear_down();
  });
  ready.get();
}

void Worker::set_up(const AsyncStoreFactory& open) {
  thread_id_ = std::this_thread::get_id();
  access_ = open(reactor_);
}

void Worker::tear_down() noexcept {
  for (const auto& [id, connection] : std::exchange(connections_, {}))
    connection->close("shutting down");
  reactor_.cancel(deadline_timer_);
  mailbox_.close();
  access_.reset();
}

void Worker::stop() noexcept {
  if (!thread_.joinable()) return tear_down();
  reactor_.stop();
  thread_.join();
}

void Worker::post(std::function<void()> task) {
  if (std::this_thread::get_id() == thread_id_) return reactor_.defer(std::move(task));
  mailbox_.post(std::move(task));
}

void Worker::add(Connection& connection) {
  connections_.emplace(connection.id(), &connection);
  schedule_deadline_check();
}

Connection* Worker::find(std::uint64_t id) const {
  const auto found = connections_.find(id);
  return found == connections_.end() ? nullptr : found->second;
}

// Schedules the next check of the connections' deadlines. A worker without connections sets no timer.
void Worker::schedule_deadline_check() {
  if (deadline_timer_ != 0 || connections_.empty()) return;
  deadline_timer_ = reactor_.call_at(next_deadline_check(), [this] {
    deadline_timer_ = 0;
    for (const auto& [id, connection] : connections_)
      connection->check_deadlines(reactor_.now());
    schedule_deadline_check();
  });
}

}  // namespace akv::softcard
