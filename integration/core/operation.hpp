// The state of a call, and its hand-over to the threads that wait for it.
#pragma once

#include <linux/futex.h>
#include <sys/eventfd.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <chrono>
#include <cmath>
#include <limits>

#include "connection.hpp"
#include "memory.hpp"

namespace akv::client {

using Seconds = double;
inline constexpr Seconds never = std::numeric_limits<Seconds>::infinity();

inline Seconds now() {
  return std::chrono::duration<Seconds>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// The time left until `deadline`, at most an hour.
inline timespec time_until(Seconds deadline) {
  const Seconds left = std::clamp(deadline - now(), 0.0, 3600.0);
  return {static_cast<time_t>(left), static_cast<long>((left - std::floor(left)) * 1e9)};
}

// One call. The driver owns it from submission until `done()`, and does not change its outcome afterwards.
struct Operation {
  enum class State : uint32_t { pending, done, released };

  bool done() const { return state != State::pending; }
  bool released() const { return state == State::released; }
  bool is_lookup() const { return opcode == Opcode::exists || opcode == Opcode::stats; }
  bool moves_values() const { return opcode == Opcode::put || opcode == Opcode::get; }
  bool matches_prefix() const { return opcode == Opcode::exists && flags == wire::kPrefixOnly; }

  // Keys `start` to `stop`, counted from the beginning of the prefix.
  std::string_view chain_range(size_t start, size_t stop) const {
    return std::string_view(chain).substr(start * wire::kKeyBytes, (stop - start) * wire::kKeyBytes);
  }

  void fail_all_results() {
    if (matches_prefix() || opcode == Opcode::clear) {
      results.assign(1, 0);
    } else if (is_lookup()) {
      results.assign(count, 0);
    } else {
      results.assign(count, code(opcode == Opcode::get ? EntryStatus::miss : EntryStatus::not_stored));
    }
  }

  // Sleeps until the operation is done or `until` passes. Returns false if a signal interrupted it.
  bool sleep(Seconds until) {
    const timespec timeout = time_until(until);
    return syscall(SYS_futex, &state, FUTEX_WAIT_PRIVATE, State::pending, &timeout) == 0 || errno != EINTR;
  }

  // The request.
  Opcode opcode{};
  uint16_t flags = 0;
  std::string chain;  // `prefix_count` keys of the prefix, then the call's own keys.
  std::string anchor;
  size_t prefix_count = 0, count = 0;
  std::vector<Value> values;
  size_t total_bytes = 0;
  Seconds deadline = 0, gateway_deadline = 0;
  bool polled = false;  // Its completions are returned by `Client.poll`.

  // Progress.
  uint64_t sequence = 0;
  size_t cursor = 0;                  // The first key that has not been sent.
  size_t keys_counted = 0;            // Keys that the gateway knows of, from a frame or a REPORT.
  std::vector<uint64_t> request_ids;  // Frames that await a reply.
  size_t direct_frames = 0;           // Frames through which the gateway may access the caller's memory.
  bool confirmed = false;             // A CLEAR was answered, possibly after its deadline.

  // The outcome. Per key, a result is the status, for GET with the length in the upper half, or 1 for a key
  // that exists. A prefix match and a CLEAR have a single result.
  std::vector<uint64_t> results;
  std::string text;   // The reply to STATS.
  uint32_t card = 0;  // EXISTS: the card id in the last frame, in key order, that has one.
  size_t card_frame_start = 0;
  std::optional<Error> error;
  std::atomic<State> state = State::pending;
};

using OperationPtr = std::shared_ptr<Operation>;

// A queue between threads whose consumer waits on an eventfd.
template <typename Item>
class Mailbox {
 public:
  explicit Mailbox(int fd) : fd_(fd) {}
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;
  ~Mailbox() { close(); }

  int fd() const { return fd_; }

  // Runs `add` on the queued items, atomically with respect to `take`, and signals if it returns true.
  template <typename Add>
  void update(Add add) {
    const std::lock_guard lock(mutex_);
    if (add(items_) && fd_ >= 0) {
      eventfd_write(fd_, 1);
    }
  }

  void signal() {
    update([](const auto&) { return true; });
  }

  std::vector<Item> take(bool reset_signal) {
    const std::lock_guard lock(mutex_);
    if (eventfd_t ignored = 0; reset_signal && fd_ >= 0) {
      eventfd_read(fd_, &ignored);
    }
    return std::exchange(items_, {});
  }

  // Closes the eventfd. The queue itself keeps working.
  void close() {
    const std::lock_guard lock(mutex_);
    if (fd_ >= 0) {
      ::close(fd_.exchange(-1));
    }
  }

 private:
  std::mutex mutex_;
  std::atomic<int> fd_;
  std::vector<Item> items_;
};

inline int open_eventfd() {
  const int fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (fd < 0) {
    throw std::system_error(errno, std::generic_category());
  }
  return fd;
}

struct Completion {
  OperationPtr operation;
  bool released;
};

// The state that outlives sessions and that any thread may use.
struct Shared {
  // Completes an operation with the results that it has.
  void finish(const OperationPtr& operation, const Error* error = nullptr) {
    if (!operation->done()) {
      if (error != nullptr) {
        operation->error = *error;
      }
      publish(operation);
    }
  }

  void finish(const OperationPtr& operation, const Error& error) { finish(operation, &error); }

  // A caller that sees the new state also finds the completion.
  void publish(const OperationPtr& operation) {
    const bool released = operation->direct_frames == 0;
    std::string().swap(operation->chain);  // Thousands of completions may wait to be polled.
    if (released) {
      std::vector<Value>().swap(operation->values);
    }
    completions.update([&](auto& items) {
      items.push_back({operation, released});
      operation->state = released ? Operation::State::released : Operation::State::done;
      return operation->polled;
    });
    syscall(SYS_futex, &operation->state, FUTEX_WAKE_PRIVATE, std::numeric_limits<int>::max());
  }

  Diagnostics diagnostics;
  Quarantine quarantine;
  Mailbox<Completion> completions{open_eventfd()};
  // The time at which a reply missed its deadline: `never` if data has arrived since, `-never` without a
  // session.
  std::atomic<Seconds> overdue_since = -never;
};

}  // namespace akv::client
