// Lets one thread wait, with a timeout, for tasks running on other threads.
#pragma once

#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <mutex>

namespace akv {

class WaitGroup {
 public:
  // Call once per task, before starting it. The task then calls done() once.
  void add() {
    const std::lock_guard lock(mutex_);
    ++count_;
  }
  void done() {
    const std::lock_guard lock(mutex_);
    if (--count_ == 0) finished_.notify_all();
  }
  // Waits for all tasks, and returns false if some are still running after `timeout`. Such tasks call done()
  // later, so tasks must share ownership of the WaitGroup.
  [[nodiscard]] bool wait_for(std::chrono::milliseconds timeout) {
    std::unique_lock lock(mutex_);
    return finished_.wait_for(lock, timeout, [this] { return count_ == 0; });
  }

 private:
  std::mutex mutex_;
  std::condition_variable finished_;
  std::size_t count_{0};
};

}  // namespace akv
