// The state through which the driver thread (see transport.hpp) passes finished calls to other threads.
#pragma once

#include <sys/eventfd.h>

#include "call.hpp"

namespace akv::client {

// A queue between threads whose consumer waits on an eventfd.
template <typename Item>
class Mailbox {
 public:
  explicit Mailbox(int fd) : fd_(fd) {}
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;
  ~Mailbox() { close(); }

  int fd() const { return fd_; }

  // Runs `add` on the queued items, atomically with respect to `take`. Signals the eventfd if `add` returns
  // true.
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

  // Returns the queued items. With `reset_signal`, the eventfd stops being readable.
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

// Throws std::system_error.
inline int open_eventfd() {
  const int fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (fd < 0) {
    throw std::system_error(errno, std::generic_category());
  }
  return fd;
}

// Notifies the caller that a call is done or released. If a card still uses the buffers when the call is
// done, a second completion follows when they are released.
struct Completion {
  CallPtr call;
  bool released;
};

// The state that outlives sessions and that any thread may use.
struct Shared {
  // Completes a call with the results received so far.
  void finish(const CallPtr& call, const Error* error = nullptr) {
    if (!call->done()) {
      if (error != nullptr) {
        call->error = *error;
      }
      publish(call);
    }
  }

  void finish(const CallPtr& call, const Error& error) { finish(call, &error); }

  // Marks the call as done or released, and wakes its waiters. The state changes under the lock of
  // `completions`, so a thread that sees the new state also finds the completion in the queue.
  void publish(const CallPtr& call) {
    const bool released = call->direct_frames == 0;
    // Free the keys now, because thousands of completions may wait to be polled.
    std::string().swap(call->chain);
    if (released) {
      std::vector<Value>().swap(call->values);
    }
    completions.update([&](auto& items) {
      items.push_back({call, released});
      call->state = released ? Call::State::released : Call::State::done;
      return call->polled;
    });
    syscall(SYS_futex, &call->state, FUTEX_WAKE_PRIVATE, std::numeric_limits<int>::max());
  }

  Diagnostics diagnostics;
  Quarantine quarantine;
  Mailbox<Completion> completions{open_eventfd()};
  // The time at which a reply first missed its deadline. Any data from the gateway resets the value to
  // `never`. The value is `-never` while there is no session.
  std::atomic<Seconds> overdue_since = -never;
};

}  // namespace akv::client
