#include "base/reactor.hpp"

#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <mutex>
#include <system_error>
#include <unordered_map>
#include <utility>
#include <vector>

#include "base/unique_fd.hpp"

namespace akv {
namespace {

constexpr std::size_t kMailboxLimit = 65536;
constexpr int kMaxEvents = 64;
constexpr auto kIdleWait = std::chrono::milliseconds(1000);
constexpr std::uint64_t kMailboxTag = ~std::uint64_t{0};

[[noreturn]] void throw_errno(const char* what) {
  throw std::system_error(errno, std::generic_category(), what);
}

std::uint64_t tag_of(int fd, std::uint32_t generation) noexcept {
  return (std::uint64_t{generation} << 32U) | static_cast<std::uint32_t>(fd);
}

// Handlers indexed by descriptor. A generation number filters out stale events after a descriptor is reused.
class HandlerTable {
 public:
  std::uint64_t add(int fd, FdHandler& handler) {
    const auto index = static_cast<std::size_t>(fd);
    if (index >= entries_.size()) entries_.resize(index + 1);
    entries_[index].handler = &handler;
    return tag_of(fd, ++entries_[index].generation);
  }
  void remove(int fd) noexcept {
    const auto index = static_cast<std::size_t>(fd);
    if (index < entries_.size()) entries_[index].handler = nullptr;
  }
  [[nodiscard]] std::uint64_t tag(int fd) const {
    return tag_of(fd, entries_.at(static_cast<std::size_t>(fd)).generation);
  }
  [[nodiscard]] FdHandler* find(std::uint64_t tag) const noexcept {
    const auto index = static_cast<std::size_t>(tag & 0xFFFFFFFFU);
    if (index >= entries_.size() || entries_[index].generation != tag >> 32U) return nullptr;
    return entries_[index].handler;
  }

 private:
  struct Entry {
    FdHandler* handler{nullptr};
    std::uint32_t generation{0};
  };
  std::vector<Entry> entries_;
};

// Min-heap of timers. Cancelled timers are removed lazily.
class TimerHeap {
 public:
  TimerId add(TimePoint when, std::function<void()> callback) {
    const TimerId id = ++last_id_;
    callbacks_.emplace(id, std::move(callback));
    heap_.push_back({when, id});
    std::push_heap(heap_.begin(), heap_.end(), later);
    return id;
  }
  void cancel(TimerId id) noexcept {
    callbacks_.erase(id);
    if (heap_.size() > 2 * callbacks_.size() + kSlack) compact();
  }
  // Returns the earliest expiry, or TimePoint::max() if no timer is active.
  [[nodiscard]] TimePoint next_due() noexcept {
    while (!heap_.empty() && !callbacks_.contains(heap_.front().id))
      pop();
    return heap_.empty() ? TimePoint::max() : heap_.front().when;
  }
  // Removes the earliest timer and returns its callback.
  [[nodiscard]] std::function<void()> take_next() {
    auto node = callbacks_.extract(heap_.front().id);
    pop();
    return std::move(node.mapped());
  }
  [[nodiscard]] TimerId last_id() const noexcept { return last_id_; }
  [[nodiscard]] TimerId next_id() const noexcept { return heap_.front().id; }

 private:
  static constexpr std::size_t kSlack = 64;
  struct Entry {
    TimePoint when;
    TimerId id;
  };
  static bool later(const Entry& left, const Entry& right) noexcept {
    return left.when != right.when ? left.when > right.when : left.id > right.id;
  }
  void pop() noexcept {
    std::pop_heap(heap_.begin(), heap_.end(), later);
    heap_.pop_back();
  }
  void compact() noexcept {
    std::erase_if(heap_, [this](const Entry& entry) { return !callbacks_.contains(entry.id); });
    std::make_heap(heap_.begin(), heap_.end(), later);
  }

  std::vector<Entry> heap_;
  std::unordered_map<TimerId, std::function<void()>> callbacks_;
  TimerId last_id_{0};
};

}  // namespace

struct Reactor::Impl {
  UniqueFd epoll{::epoll_create1(EPOLL_CLOEXEC)};
  UniqueFd wakeup{::eventfd(0, EFD_NONBLOCK | EFD_CLOEXEC)};
  HandlerTable handlers;
  TimerHeap timers;
  std::vector<std::function<void()>> deferred;
  std::vector<DeferredTask*> deferred_tasks;
  TimePoint now{Clock::now()};
  AdaptivePoller io_poller;  // used while inflight > 0
  AdaptivePoller idle_poller;
  int inflight{0};
  bool woken_by_event{false};  // the last wait ended with an event
  std::chrono::nanoseconds busy{0};
  std::atomic<std::uint64_t>* busy_counter{nullptr};
  std::atomic<bool> stopping{false};

  std::mutex mailbox_mutex;
  std::vector<std::function<void()>> mailbox;

  void control(int operation, int fd, std::uint32_t events, std::uint64_t tag) {
    epoll_event event{};
    event.events = events;
    event.data.u64 = tag;
    if (::epoll_ctl(epoll.get(), operation, fd, &event) != 0) throw_errno("epoll_ctl");
  }

  void wake() noexcept {
    const std::uint64_t one = 1;
    // Fails only on counter overflow, in which case the eventfd is already readable.
    [[maybe_unused]] const auto written = ::write(wakeup.get(), &one, sizeof one);
  }

  bool enqueue(std::function<void()> task, std::size_t limit) {
    bool first = false;
    {
      const std::lock_guard lock(mailbox_mutex);
      if (mailbox.size() >= limit) return false;
      first = mailbox.empty();
      mailbox.push_back(std::move(task));
    }
    if (first) wake();
    return true;
  }

  // Runs the deferred tasks, including tasks that are deferred during this call.
  void run_deferred() {
    while (!deferred.empty() || !deferred_tasks.empty()) {
      for (auto& task : std::exchange(deferred, {}))
        task();
      run_deferred_tasks();
    }
  }

  void run_deferred_tasks() {
    // Iterate by index because tasks may append. Destroyed tasks leave null entries.
    for (std::size_t i = 0; i < deferred_tasks.size(); ++i) {
      DeferredTask* const item = std::exchange(deferred_tasks[i], nullptr);
      if (item == nullptr) continue;
      item->requested_ = false;
      item->work_();
    }
    deferred_tasks.clear();
  }

  void drain_mailbox() {
    std::uint64_t count = 0;
    [[maybe_unused]] const auto bytes_read = ::read(wakeup.get(), &count, sizeof count);
    std::vector<std::function<void()>> tasks;
    {
      const std::lock_guard lock(mailbox_mutex);
      tasks.swap(mailbox);
    }
    for (auto& task : tasks) {
      task();
      run_deferred();
    }
  }

  // Runs expired timers. Timers added by these callbacks wait for the next iteration.
  void run_timers() {
    const TimerId newest = timers.last_id();
    while (timers.next_due() <= now && timers.next_id() <= newest) {
      timers.take_next()();
      run_deferred();
    }
  }

  using Events = std::array<epoll_event, kMaxEvents>;

  [[nodiscard]] int poll_events(Events& events, std::chrono::milliseconds timeout) const {
    const int ready = ::epoll_wait(epoll.get(), events.data(), kMaxEvents, static_cast<int>(timeout.count()));
    if (ready < 0 && errno != EINTR) throw_errno("epoll_wait");
    return std::max(ready, 0);
  }

  // Clamps `timeout` to the next timer expiry.
  [[nodiscard]] std::chrono::milliseconds sleep_timeout(TimePoint start, std::chrono::milliseconds timeout) {
    const TimePoint due = timers.next_due();
    if (due == TimePoint::max()) return timeout;
    const auto left = std::chrono::ceil<std::chrono::milliseconds>(due - start);
    return std::clamp(left, std::chrono::milliseconds(0), timeout);
  }

  void account_busy_time(TimePoint start) {
    busy += start - now;
    if (busy_counter != nullptr)
      busy_counter->store(static_cast<std::uint64_t>(busy.count()), std::memory_order_relaxed);
  }

  [[nodiscard]] int wait(Events& events, std::chrono::milliseconds timeout) {
    const TimePoint start = Clock::now();
    account_busy_time(start);
    AdaptivePoller& poller = inflight > 0 ? io_poller : idle_poller;
    const auto max_sleep = sleep_timeout(start, timeout);
    const auto spin_time = std::min<AdaptivePoller::Time>(poller.window(woken_by_event), max_sleep);
    int ready = 0;
    const auto found = [&] { return (ready = poll_events(events, std::chrono::milliseconds(0))) > 0; };
    if (poller.poll(start, spin_time, found)) return ready;
    ready = poll_events(events, max_sleep);
    if (max_sleep.count() > 0) poller.record_sleep(Clock::now() - start);
    return ready;
  }

  void iterate(std::chrono::milliseconds timeout) {
    run_deferred();
    Events events;
    const int ready = wait(events, timeout);
    woken_by_event = ready > 0;
    now = Clock::now();
    for (int i = 0; i < ready; ++i) {
      dispatch(events[static_cast<std::size_t>(i)]);
    }
    run_timers();
  }

  void dispatch(const epoll_event& event) {
    if (event.data.u64 == kMailboxTag) {
      drain_mailbox();
    } else if (FdHandler* const handler = handlers.find(event.data.u64)) {
      handler->on_events(event.events);
      run_deferred();
    }
  }
};

Reactor::Reactor() : impl_(std::make_unique<Impl>()) {
  if (!impl_->epoll || !impl_->wakeup) throw_errno("cannot create the reactor's epoll or eventfd descriptor");
  impl_->control(EPOLL_CTL_ADD, impl_->wakeup.get(), EPOLLIN, kMailboxTag);
}

Reactor::~Reactor() = default;

void Reactor::add(int fd, std::uint32_t events, FdHandler& handler) {
  impl_->control(EPOLL_CTL_ADD, fd, events, impl_->handlers.add(fd, handler));
}

void Reactor::modify(int fd, std::uint32_t events) {
  impl_->control(EPOLL_CTL_MOD, fd, events, impl_->handlers.tag(fd));
}

void Reactor::remove(int fd) noexcept {
  ::epoll_ctl(impl_->epoll.get(), EPOLL_CTL_DEL, fd, nullptr);
  impl_->handlers.remove(fd);
}

TimerId Reactor::call_at(TimePoint when, std::function<void()> callback) {
  return impl_->timers.add(when, std::move(callback));
}

TimerId Reactor::call_after(std::chrono::nanoseconds delay, std::function<void()> callback) {
  return call_at(Clock::now() + delay, std::move(callback));
}

void Reactor::cancel(TimerId id) noexcept {
  impl_->timers.cancel(id);
}

bool Reactor::post(std::function<void()> task) {
  return impl_->enqueue(std::move(task), kMailboxLimit);
}

void Reactor::post_unbounded(std::function<void()> task) {
  impl_->enqueue(std::move(task), SIZE_MAX);
}

void Reactor::defer(std::function<void()> task) {
  impl_->deferred.push_back(std::move(task));
}

TimePoint Reactor::now() const noexcept {
  return impl_->now;
}

void Reactor::run() {
  impl_->now = Clock::now();
  while (!impl_->stopping.load(std::memory_order_acquire)) {
    impl_->iterate(kIdleWait);
  }
}

void Reactor::run_once(std::chrono::milliseconds timeout) {
  impl_->iterate(timeout);
}

void Reactor::stop() noexcept {
  impl_->stopping.store(true, std::memory_order_release);
  impl_->wake();
}

void Reactor::set_poll_mode(PollMode mode) noexcept {
  impl_->io_poller = AdaptivePoller(mode);
  impl_->idle_poller = AdaptivePoller(mode, AdaptivePoller::kMaxIdleWindow);
}

void Reactor::export_busy_time(std::atomic<std::uint64_t>& nanoseconds) noexcept {
  impl_->busy_counter = &nanoseconds;
}

void Reactor::add_inflight(int delta) noexcept {
  impl_->inflight += delta;
}

DeferredTask::DeferredTask(Reactor& reactor, std::function<void()> work)
    : reactor_(reactor), work_(std::move(work)) {}

DeferredTask::~DeferredTask() {
  if (requested_) std::ranges::replace(reactor_.impl_->deferred_tasks, this, nullptr);
}

void DeferredTask::request() {
  if (std::exchange(requested_, true)) return;
  reactor_.impl_->deferred_tasks.push_back(this);
}

}  // namespace akv
