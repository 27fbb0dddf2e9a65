#include "card/registry.hpp"

#include <chrono>
#include <stdexcept>
#include <thread>

#include "base/events.hpp"

namespace akv::card {

void post_blocking(Reactor& reactor, const std::function<void()>& task) {
  const Deadline deadline(monotonic_now(), std::chrono::seconds(5));
  while (!reactor.post(task)) {
    if (deadline.passed(monotonic_now())) {
      throw std::runtime_error("worker thread is stalled: its mailbox has been full for 5 s");
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

void stop_at_destruction(CardSet& set) noexcept {
  bool clean = false;
  try {
    clean = set.stop(std::chrono::seconds(5));
  } catch (const std::runtime_error&) {
    // A worker is stalled. Logged below.
  }
  if (!clean)
    log_event(Level::error, "card_set_stop_incomplete", {{"remedy", "stop the set before its workers"}});
}

std::string_view to_string(CardState state) noexcept {
  switch (state) {
    case CardState::connecting:
      return "connecting";
    case CardState::live:
      return "live";
    case CardState::backoff:
      return "backoff";
    case CardState::wrong_serial:
      return "wrong-serial";
    case CardState::no_kv_namespace:
      return "no-kv-namespace";
    case CardState::too_few_queues:
      return "too-few-queues";
    case CardState::stopped:
      return "stopped";
  }
  return "stopped";
}

}  // namespace akv::card
