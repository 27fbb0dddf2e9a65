#include "base/disposal.hpp"

#include <sys/syscall.h>
#include <unistd.h>

#include <condition_variable>
#include <csignal>
#include <ctime>
#include <deque>
#include <mutex>
#include <system_error>
#include <utility>

#include "base/helper_thread.hpp"

namespace akv {
namespace {

constexpr int kSignal = SIGURG;  // ignored by default, so nothing else relies on it
constexpr timespec kPeriod{.tv_sec = 0, .tv_nsec = 1'000'000};

// Signals the calling thread periodically, to interrupt its blocking system calls.
class Interrupter {
 public:
  Interrupter() noexcept {
    struct sigaction action{};
    action.sa_handler = [](int) {};
    action.sa_flags = SA_RESTART;
    ::sigaction(kSignal, &action, nullptr);
    sigevent event{};
    event.sigev_notify = SIGEV_THREAD_ID;
    event.sigev_signo = kSignal;
    event._sigev_un._tid = static_cast<pid_t>(::syscall(SYS_gettid));  // glibc 2.28 has no gettid()
    created_ = ::timer_create(CLOCK_MONOTONIC, &event, &timer_) == 0;
    const itimerspec schedule{.it_interval = kPeriod, .it_value = kPeriod};
    if (created_) ::timer_settime(timer_, 0, &schedule, nullptr);
  }
  ~Interrupter() {
    if (created_) ::timer_delete(timer_);
  }
  Interrupter(const Interrupter&) = delete;
  Interrupter& operator=(const Interrupter&) = delete;

 private:
  timer_t timer_{};
  bool created_{false};
};

// Objects that await destruction. An object stays here until its disposal thread starts. If that thread could
// not be created, the reserve thread destroys the object.
struct Pending {
  void add(std::shared_ptr<void> garbage) {
    const std::lock_guard lock(mutex);
    objects.push_back(std::move(garbage));
  }
  std::shared_ptr<void> take() {
    const std::lock_guard lock(mutex);
    if (objects.empty()) return nullptr;
    auto garbage = std::move(objects.front());
    objects.pop_front();
    return garbage;
  }
  void wait_for_object() {
    std::unique_lock lock(mutex);
    lacks_thread.wait(lock, [this] { return !objects.empty(); });
  }

  std::mutex mutex;
  std::condition_variable lacks_thread;
  std::deque<std::shared_ptr<void>> objects;
};

// The instance is never destroyed, because disposal threads may run until the process exits.
Pending& pending() {
  static auto* const instance = new Pending;
  return *instance;
}

void destroy_pending() {
  const Interrupter interrupter;
  while (auto next = pending().take())
    next.reset();
}

}  // namespace

void destroy_in_background(std::shared_ptr<void> garbage) {
  pending().add(std::move(garbage));
  try {
    start_helper_thread("akv-disposal", destroy_pending);
  } catch (const std::system_error&) {
    pending().lacks_thread.notify_one();
  }
}

void reserve_disposal_thread() {
  [[maybe_unused]] static const bool is_started = [] {
    start_helper_thread("akv-reserve", [] {
      while (true) {
        pending().wait_for_object();
        destroy_pending();
      }
    });
    return true;
  }();
}

}  // namespace akv
