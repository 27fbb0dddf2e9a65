// Synchronous use of an admin queue, for command-line programs.
#pragma once

#include <chrono>
#include <memory>
#include <optional>
#include <stdexcept>
#include <string>

#include "base/reactor.hpp"
#include "card/bring_up.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

// The connection failed, timed out or was lost.
struct Unreachable : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// The target rejected a command or returned an invalid response.
struct Refused : std::runtime_error {
  using std::runtime_error::runtime_error;
};

// Connects on first use. initialize() and call() run the reactor for at most config.connect_timeout each, and
// throw Unreachable or Refused. After Unreachable, the queue is closed.
class BlockingQueue final : private transport::QueuePairListener {
 public:
  BlockingQueue(Reactor& reactor, const transport::QueuePairConfig& config);
  ~BlockingQueue();
  BlockingQueue(const BlockingQueue&) = delete;
  BlockingQueue& operator=(const BlockingQueue&) = delete;

  // Runs all steps of `bring_up` on this admin queue.
  void initialize(BringUp& bring_up);
  // Runs one command, and throws Refused if its status is an error. `operation` is the command's name in the
  // error message.
  transport::Response call(const transport::Command& command, const std::string& operation);

 private:
  void restart_timer();
  [[nodiscard]] transport::Response exchange(const transport::Command& command);
  template <typename Done>
  void run_until(Done done);
  void on_open() noexcept override { open_ = true; }
  void on_response(std::uint32_t tag, const transport::Response& response) noexcept override;
  void on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept override;

  Reactor& reactor_;
  const std::string address_;
  const std::chrono::milliseconds timeout_;
  TimerId timer_{0};
  bool timed_out_{false};
  bool open_{false};
  std::optional<transport::DisconnectReason> close_cause_;
  std::string close_reason_;
  std::optional<transport::Response> response_;
  std::shared_ptr<transport::QueuePair> queue_pair_;
};

}  // namespace akv::card
