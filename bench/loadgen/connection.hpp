// Synchronous wrapper around a queue pair, used to set up a benchmark run.
#pragma once

#include <memory>
#include <optional>
#include <stdexcept>
#include <string>

#include "base/reactor.hpp"
#include "transport/queue_pair.hpp"

namespace akv::loadgen {

// The benchmark cannot run against this target.
struct LoadError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

class Connection final : private transport::QueuePairListener {
 public:
  // Connects, or throws LoadError on failure or timeout.
  Connection(Reactor& reactor, const transport::QueuePairConfig& config);
  ~Connection();
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  // Runs one command. Throws LoadError, prefixed with `operation`, on an error status or after ten seconds.
  transport::Response call(const transport::Command& command, const std::string& operation);

  [[nodiscard]] DmaDomain* dma_domain() const noexcept { return queue_pair_->dma_domain(); }
  // Switches to asynchronous use: further callbacks go to `listener`.
  [[nodiscard]] transport::QueuePair& attach(transport::QueuePairListener& listener) noexcept;

 private:
  template <typename Done>
  void run_until(Done done, const std::string& operation);
  void on_open() noexcept override { open_ = true; }
  void on_response(std::uint32_t tag, const transport::Response& response) noexcept override;
  void on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept override;

  Reactor& reactor_;
  transport::QueuePairListener* listener_{nullptr};
  bool open_{false};
  std::optional<std::string> closed_;
  std::optional<transport::Response> response_;
  std::shared_ptr<transport::QueuePair> queue_pair_;
};

}  // namespace akv::loadgen
