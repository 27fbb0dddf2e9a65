// Ends a card on SIGTERM or SIGINT, within a deadline even if its drive hangs.
#pragma once

#include <atomic>
#include <chrono>
#include <thread>

#include "base/reactor.hpp"

namespace akv::softcard {

// Exits without cleanup. A thread that waits for a hung drive cannot be killed, and would keep the other
// drives, the ports and the locks from the next card, so this closes all descriptors first.
[[noreturn]] void exit_at_once(int code) noexcept;

// Stops the reactor on a signal, and exits with code 1 if the shutdown then takes longer than `timeout`. It
// has its own thread, because any other may be waiting for the drive. Construct it before starting those.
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
