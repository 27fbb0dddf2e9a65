#include "card/registry.hpp"

#include <chrono>
#include <set>
#include <stdexcept>
#include <thread>

#include "base/events.hpp"
#include "nvme/connect.hpp"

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

namespace {

constexpr std::size_t kMaxSerial = 20;  // bytes of the SN field of Identify Controller

void check_spec(const CardSpec& card) {
  const auto reject = [&](const std::string& what) {
    throw std::invalid_argument("card \"" + card.serial + "\": " + what);
  };
  if (card.serial.empty() || card.serial.size() > kMaxSerial) reject("the serial must have 1 to 20 bytes");
  if (card.nqn.empty() || card.nqn.size() > nvme::kNqnMaxBytes) reject("the NQN must have 1 to 223 bytes");
}

}  // namespace

void check_specs(const std::vector<CardSpec>& cards) {
  std::set<std::string_view> serials;
  for (const CardSpec& card : cards) {
    check_spec(card);
    if (!serials.insert(card.serial).second) {
      throw std::invalid_argument("card \"" + card.serial + "\" is listed twice");
    }
  }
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
