// Connections, on any thread, that wait for a resource of the whole card.
#pragma once

#include <algorithm>
#include <utility>
#include <vector>

namespace akv::softcard {

struct Waiter {
  // Called on any thread, under the resource's lock. It must only schedule the next attempt.
  virtual void wake() = 0;

 protected:
  ~Waiter() = default;
};

// Guarded by the resource's lock, so a removed waiter is not being woken either.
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
