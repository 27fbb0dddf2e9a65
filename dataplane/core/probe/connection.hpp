// Synchronous wrapper around a queue pair, used to set up a benchmark run.
#pragma once

#include <memory>
#include <optional>
#include <stdexcept>
#include <string>

#include "base/reactor.hpp"
#include "fabric/queue_pair.hpp"

namespace akv::probe {

// The benchmark cannot run against this target.
struct ProbeError : std::runtime_error {
  using std::runtime_error::runtime_error;
};

class Connection final : private fabric::QueuePairListener {
 public:
  // Connects, or throws ProbeError on failure or timeout.
  Connection(Reactor& reactor, const fabric::QueuePairConfig& config);
  ~Connection();
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  // Runs one command. Throws ProbeError, prefixed with `operation`, on an error status or after ten seconds.
  fabric::Response call(const fabric::Command& command, const std::string& operation);

  [[nodiscard]] DmaDomain* dma_domain() const noexcept { return queue_pair_->dma_domain(); }
  // Switches to asynchronous use: further callbacks go to `listener`.
  [[nodiscard]] fabric::QueuePair& attach(fabric::QueuePairListener& listener) noexcept;

 private:
  template <typename Done>
  void run_until(Done done, const std::string& operation);
  void on_open() noexcept override { open_ = true; }
  void on_response(std::uint32_t tag, const fabric::Response& response) noexcept override;
  void on_closed(fabric::DisconnectReason cause, const std::string& reason) noexcept override;

  Reactor& reactor_;
  fabric::QueuePairListener* listener_{nullptr};
  bool open_{false};
  std::optional<std::string> closed_;
  std::optional<fabric::Response> response_;
  std::shared_ptr<fabric::QueuePair> queue_pair_;
};

}  // namespace akv::probe
