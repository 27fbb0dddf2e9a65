#include "softcard/cli/stop_signals.hpp"

#include <unistd.h>

#include <condition_variable>
#include <csignal>
#include <cstdlib>
#include <mutex>

#include "base/events.hpp"

namespace akv::softcard {

StopSignals::StopSignals(Reactor& reactor, std::chrono::milliseconds timeout) {
  sigset_t signals;
  ::sigemptyset(&signals);
  ::sigaddset(&signals, SIGTERM);
  ::sigaddset(&signals, SIGINT);
  ::pthread_sigmask(SIG_BLOCK, &signals, nullptr);
  thread_ = std::jthread([&reactor, signals, timeout](const std::stop_token& cancelled) {
    int received = 0;
    ::sigwait(&signals, &received);
    reactor.stop();
    std::mutex mutex;
    std::unique_lock lock(mutex);
    const auto is_cancelled = [&] { return cancelled.stop_requested(); };
    if (std::condition_variable_any().wait_for(lock, cancelled, timeout, is_cancelled)) return;
    log_event(Level::error, "stop_timed_out",
              {{"timeout_ms", timeout.count()}, {"fix", "check the drive, which has not finished its I/O"}});
    std::_Exit(1);
  });
}

void StopSignals::request_stop() noexcept {
  ::kill(::getpid(), SIGTERM);
}

}  // namespace akv::softcard
