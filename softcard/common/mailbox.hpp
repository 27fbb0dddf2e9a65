// A queue of tasks that other threads post to an object on a reactor.
#pragma once

#include <functional>
#include <memory>

#include "base/reactor.hpp"

namespace akv::softcard {

// A mailbox differs from Reactor::post() in two ways. All queued tasks run in one callback, so the NVMe
// responses that they produce can be sent with one system call. Queued tasks are also destroyed with the
// mailbox, so they may safely refer to the mailbox's owner.
//
// `reactor` must outlive the mailbox. Close and destroy the mailbox on the reactor's thread, or while the
// reactor is stopped.
class Mailbox {
 public:
  explicit Mailbox(Reactor& reactor);
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;

  // Appends `task` to the queue. Thread-safe. The queue is unbounded, so callers must limit their number of
  // tasks.
  void post(std::function<void()> task);
  // Stops running tasks, except for the rest of a batch that has already started. post() remains safe to
  // call.
  void close() noexcept;

 private:
  struct Queue;

  Reactor& reactor_;
  const std::shared_ptr<Queue> queue_;
};

}  // namespace akv::softcard
