// Stops a card on SIGTERM or SIGINT, within a deadline even if a drive hangs.
#pragma once

#include <atomic>
#include <chrono>
#include <thread>

#include "base/reactor.hpp"

namespace akv::softcard {

// Closes all descriptors and exits without other cleanup. Exiting alone may not close them, because a thread
// that is blocked on a hung drive cannot be killed. The restarted card could then not acquire the other
// drives, the ports or the locks.
[[noreturn]] void exit_at_once(int code) noexcept;

// Stops the reactor on a signal, and exits with code 1 if the shutdown then takes longer than `timeout`. A
// dedicated thread waits for the signal, because any other thread may be blocked on a drive. Construct this
// object before starting other threads, so that they inherit the signal mask.
class StopSignals {
 public:
  StopSignals(Reactor& reactor, std::chrono::milliseconds timeout);
  ~StopSignals() { request_stop(); }
  StopSignals(const StopSignals&) = delete;
  StopSignals& operator=(const StopSignals&) = delete;

  static void request_stop() noexcept;
  [[nodiscard]] bool received() const noexcept { return received_; }
  void cancel_deadline() noexcept { thread_.request_stop(); }

 private:
  std::atomic<bool> received_{false};
  std::jthread thread_;
};

}  // namespace akv::softcard
