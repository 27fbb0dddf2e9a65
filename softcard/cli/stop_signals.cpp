#include "softcard/cli/stop_signals.hpp"

#include <sys/resource.h>
#include <unistd.h>

#include <algorithm>
#include <condition_variable>
#include <csignal>
#include <cstdlib>
#include <exception>
#include <mutex>

#include "base/events.hpp"

namespace akv::softcard {
namespace {

// Bounds the loop that closes all descriptors, because some containers set RLIMIT_NOFILE to a billion.
constexpr rlim_t kMaxDescriptors = rlim_t{1} << 21U;

}  // namespace

void exit_at_once(int code) noexcept {
  // Other threads may call std::terminate() when their descriptors are closed. Exit with `code` in that case
  // too.
  static std::atomic<int> exit_code;
  exit_code = code;
  std::set_terminate([] { std::_Exit(exit_code); });
  rlimit limit{};
  ::getrlimit(RLIMIT_NOFILE, &limit);
  // Close stdout and stderr last, because a supervisor treats EOF on the card's output as the card's exit.
  for (auto fd = static_cast<int>(std::min<rlim_t>(limit.rlim_cur, kMaxDescriptors)); fd >= 0; --fd)
    ::close(fd);
  std::_Exit(code);
}

StopSignals::StopSignals(Reactor& reactor, std::chrono::milliseconds timeout) {
  sigset_t signals;
  ::sigemptyset(&signals);
  ::sigaddset(&signals, SIGTERM);
  ::sigaddset(&signals, SIGINT);
  ::pthread_sigmask(SIG_BLOCK, &signals, nullptr);
  thread_ = std::jthread([this, &reactor, signals, timeout](const std::stop_token& cancelled) {
    int received = 0;
    ::sigwait(&signals, &received);
    received_ = true;
    reactor.stop();
    std::mutex mutex;
    std::unique_lock lock(mutex);
    const auto is_cancelled = [&] { return cancelled.stop_requested(); };
    if (std::condition_variable_any().wait_for(lock, cancelled, timeout, is_cancelled)) return;
    log_event(Level::error, "stop_timed_out",
              {{"timeout_ms", timeout.count()}, {"fix", "check the drive, which has not finished its I/O"}});
    exit_at_once(1);
  });
}

void StopSignals::request_stop() noexcept {
  ::kill(::getpid(), SIGTERM);
}

}  // namespace akv::softcard
