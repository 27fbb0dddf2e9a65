#include "softcard/common/mailbox.hpp"

#include <mutex>
#include <utility>
#include <vector>

namespace akv::softcard {

struct Mailbox::Queue {
  void run() {
    if (closed) return;
    std::unique_lock lock(mutex);
    const auto batch = std::exchange(tasks, {});
    lock.unlock();
    for (const auto& task : batch)
      task();
  }

  bool closed{false};
  std::mutex mutex;  // guards `tasks`
  std::vector<std::function<void()>> tasks;
};

Mailbox::Mailbox(Reactor& reactor) : reactor_(reactor), queue_(std::make_shared<Queue>()) {}

void Mailbox::post(std::function<void()> task) {
  std::unique_lock lock(queue_->mutex);
  queue_->tasks.push_back(std::move(task));
  if (queue_->tasks.size() > 1) return;  // the batch is already scheduled
  lock.unlock();
  reactor_.post_unbounded([weak = std::weak_ptr(queue_)] {
    if (const auto queue = weak.lock()) queue->run();
  });
}

void Mailbox::close() noexcept {
  queue_->closed = true;
}

}  // namespace akv::softcard
