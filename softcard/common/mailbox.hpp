// Tasks that other threads hand to an object on a reactor.
#pragma once

#include <functional>
#include <memory>

#include "base/reactor.hpp"

namespace akv::softcard {

// Adds two things to Reactor::post(). The waiting tasks run in one callback, so that their responses share a
// system call. And they are destroyed with the mailbox, so that they may refer to its owner.
//
// `reactor` must outlive the mailbox. Close and destroy it on the reactor's thread, or while that is stopped.
class Mailbox {
 public:
  explicit Mailbox(Reactor& reactor);
  Mailbox(const Mailbox&) = delete;
  Mailbox& operator=(const Mailbox&) = delete;

  // Queues `task` behind the earlier ones. Thread-safe. It cannot fail, so callers must bound their tasks.
  void post(std::function<void()> task);
  // Starts no further batch of tasks. post() remains safe.
  void close() noexcept;

 private:
  struct Queue;

  Reactor& reactor_;
  const std::shared_ptr<Queue> queue_;
};

}  // namespace akv::softcard
