#include "softcard/target/worker.hpp"

#include <pthread.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

#include <cerrno>
#include <future>
#include <system_error>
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

// Sets access_ only if all else has succeeded.
void Worker::set_up(const AsyncStoreFactory& open) {
  thread_id_ = std::this_thread::get_id();
  posted_.reset(::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC));
  if (!posted_) throw std::system_error(errno, std::generic_category(), "eventfd");
  auto access = open(reactor_);
  reactor_.add(posted_.get(), EPOLLIN, *this);
  access_ = std::move(access);
}

void Worker::tear_down() noexcept {
  for (const auto& [id, connection] : std::exchange(connections_, {}))
    connection->close("shutting down");
  reactor_.cancel(deadline_timer_);
  reactor_.remove(posted_.get());
  access_.reset();
}

void Worker::stop() noexcept {
  if (!thread_.joinable()) return tear_down();
  reactor_.stop();
  thread_.join();
}

void Worker::post(std::function<void()> task) {
  if (std::this_thread::get_id() == thread_id_) return reactor_.defer(std::move(task));
  std::unique_lock lock(mutex_);
  tasks_.push_back(std::move(task));
  if (tasks_.size() > 1) return;  // already signalled
  lock.unlock();
  ::eventfd_write(posted_.get(), 1);
}

void Worker::on_events(std::uint32_t) noexcept {
  eventfd_t count = 0;
  ::eventfd_read(posted_.get(), &count);
  std::unique_lock lock(mutex_);
  const auto tasks = std::exchange(tasks_, {});
  lock.unlock();
  for (const auto& task : tasks)
    task();
}

void Worker::add(Connection& connection) {
  connections_.emplace(connection.id(), &connection);
  schedule_deadline_check();
}

Connection* Worker::find(std::uint64_t id) const {
  const auto found = connections_.find(id);
  return found == connections_.end() ? nullptr : found->second;
}

// A thread without connections has no timer.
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
