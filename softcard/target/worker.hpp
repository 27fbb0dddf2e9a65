// One thread of the target, with the connections that it serves and its own AsyncStore.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <thread>

#include "base/reactor.hpp"
#include "softcard/common/mailbox.hpp"
#include "softcard/store/async_store.hpp"

namespace akv::softcard {

class Connection;

inline constexpr auto kDeadlineCheckInterval = std::chrono::milliseconds(100);

// Returns the next multiple of kDeadlineCheckInterval, so that all checks on a thread run in one wake-up.
[[nodiscard]] TimePoint next_deadline_check() noexcept;

// Creates a worker's AsyncStore. Each worker calls the factory once, on its own thread.
using AsyncStoreFactory = std::function<std::unique_ptr<AsyncStore>(Reactor&)>;

using Counter = std::atomic<std::uint64_t>;

struct WorkerCounters {
  Counter queues{0};  // established I/O queues; updated by the main thread
  Counter local_readers{0};
  Counter store{0};
  Counter stores_local{0};
  Counter retrieve{0};
  Counter retrieve_misses{0};
  Counter retrieves_lent{0};
  Counter exist{0};
  Counter remove{0};
  Counter list{0};
  Counter admin{0};
  Counter bytes_in{0};   // value bytes stored
  Counter bytes_out{0};  // value bytes retrieved
  Counter faults{0};     // commands with an injected fault
};

// Only post() and counters() are thread-safe. The constructors throw std::system_error, or any exception from
// `open`.
class Worker final {
 public:
  // Runs on the calling thread, whose event loop is `reactor`.
  Worker(Reactor& reactor, const AsyncStoreFactory& open);
  // Runs on a new thread.
  explicit Worker(const AsyncStoreFactory& open);
  ~Worker() { stop(); }
  Worker(const Worker&) = delete;
  Worker& operator=(const Worker&) = delete;

  // Closes the connections, waits for their writes and joins the thread. Call this on the thread that created
  // the worker.
  void stop() noexcept;
  // Runs `task` later on this worker's thread, in order with the caller's other tasks. Unlike
  // Reactor::post(), this queue is unbounded, so callers must post only a few tasks per connection.
  void post(std::function<void()> task);

  void add(Connection& connection);
  void remove(std::uint64_t id) noexcept { connections_.erase(id); }
  // Returns null if the connection has been removed or belongs to another worker.
  [[nodiscard]] Connection* find(std::uint64_t id) const;

  [[nodiscard]] Reactor& reactor() const noexcept { return reactor_; }
  [[nodiscard]] AsyncStore& access() const noexcept { return *access_; }
  [[nodiscard]] WorkerCounters& counters() noexcept { return counters_; }

 private:
  void set_up(const AsyncStoreFactory& open);
  void tear_down() noexcept;
  void schedule_deadline_check();

  std::unique_ptr<Reactor> own_reactor_;
  Reactor& reactor_;
  std::unique_ptr<AsyncStore> access_;
  std::map<std::uint64_t, Connection*> connections_;
  TimerId deadline_timer_{0};
  WorkerCounters counters_;
  std::thread::id thread_id_;
  Mailbox mailbox_{reactor_};
  std::jthread thread_;
};

}  // namespace akv::softcard
