// A list of connections, on any thread, that wait for a shared resource.
#pragma once

#include <algorithm>
#include <utility>
#include <vector>

namespace akv::softcard {

struct Waiter {
  // Called on any thread, under the resource's lock. The implementation must only schedule a retry.
  virtual void wake() = 0;

 protected:
  ~Waiter() = default;
};

// The caller must hold the resource's lock for every method. After remove() returns, no wake() call on that
// waiter can therefore still be running.
class WaitList {
 public:
  void add(Waiter& waiter) {
    if (std::ranges::find(waiters_, &waiter) == waiters_.end()) waiters_.push_back(&waiter);
  }
  void remove(Waiter& waiter) noexcept { std::erase(waiters_, &waiter); }
  // Wakes and removes all waiters, oldest first.
  void wake_all() {
    for (auto* const waiter : std::exchange(waiters_, {}))
      waiter->wake();
  }

 private:
  std::vector<Waiter*> waiters_;
};

}  // namespace akv::softcard
