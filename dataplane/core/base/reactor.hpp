// Single-threaded epoll event loop with timers and a bounded cross-thread mailbox.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>

#include "base/adaptive_poller.hpp"
#include "base/clock.hpp"

namespace akv {

// Receives readiness of one file descriptor. `events` are EPOLL* bits.
struct FdHandler {
  virtual void on_events(std::uint32_t events) noexcept = 0;

 protected:
  ~FdHandler() = default;
};

using TimerId = std::uint64_t;  // 0 means no timer

// Only post(), post_unbounded() and stop() are thread-safe. Callbacks may add or remove any handler or timer,
// including their own, and must not throw.
class Reactor {
 public:
  Reactor();  // throws std::system_error
  ~Reactor();
  Reactor(const Reactor&) = delete;
  Reactor& operator=(const Reactor&) = delete;

  // `events` are EPOLL* bits. The caller owns `fd` and `handler`, and calls remove() before destroying
  // either. Throws std::system_error if epoll_ctl() fails.
  void add(int fd, std::uint32_t events, FdHandler& handler);
  void modify(int fd, std::uint32_t events);
  // After remove() the handler is not called again, not even for events already fetched.
  void remove(int fd) noexcept;

  // Each timer fires once. A sleeping reactor rounds the delay up to a whole number of milliseconds.
  [[nodiscard]] TimerId call_at(TimePoint when, std::function<void()> callback);
  [[nodiscard]] TimerId call_after(std::chrono::nanoseconds delay, std::function<void()> callback);
  // Does nothing if `id` is 0, or if the timer has fired or been cancelled.
  void cancel(TimerId id) noexcept;

  // Queues `task` for the reactor's thread. Returns false if the mailbox (65,536 tasks) is full.
  // Tasks run in order. Tasks that are still queued when the reactor is destroyed never run.
  [[nodiscard]] bool post(std::function<void()> task);
  // Like post(), but ignores the limit, for tasks that must not be lost. The caller must bound their number.
  void post_unbounded(std::function<void()> task);
  // Runs `task` after the current callback returns. Use it to avoid re-entrancy.
  void defer(std::function<void()> task);

  [[nodiscard]] TimePoint now() const noexcept;  // cached once per loop iteration
  void run();                                    // until stop()
  // Waits at most `timeout` for events, then runs their handlers and the expired timers.
  void run_once(std::chrono::milliseconds timeout);
  void stop() noexcept;  // from any thread
  // The default is PollMode::sleep.
  void set_poll_mode(PollMode mode) noexcept;
  // Publishes the cumulative time spent in callbacks. Unlike CPU time, this excludes busy polling.
  // The counter must stay valid while the reactor runs.
  void export_busy_time(std::atomic<std::uint64_t>& nanoseconds) noexcept;
  // Adjusts the count of in-flight I/Os. Adaptive mode polls longer while the count is positive.
  void add_inflight(int delta) noexcept;

 private:
  friend class DeferredTask;
  struct Impl;
  std::unique_ptr<Impl> impl_;
};

// A reusable, allocation-free Reactor::defer(). Repeated request() calls coalesce into one run after the
// current callback. Destruction cancels a pending run.
// Use it on the reactor's thread, and destroy it before the reactor.
class DeferredTask {
 public:
  DeferredTask(Reactor& reactor, std::function<void()> work);
  ~DeferredTask();
  DeferredTask(const DeferredTask&) = delete;
  DeferredTask& operator=(const DeferredTask&) = delete;

  void request();

 private:
  friend class Reactor;
  Reactor& reactor_;
  std::function<void()> work_;
  bool requested_{false};
};

}  // namespace akv
