// Tests a standby path without disturbing the card's connection.
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "base/reactor.hpp"
#include "card/bring_up.hpp"
#include "card/card_set.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

class NvmeCard;

// Brings up a temporary controller, including the serial check. Runs on the card's owner thread. The owner
// enforces the deadline by destroying the probe.
class PathProbe final : private transport::QueuePairListener {
 public:
  PathProbe(const NvmeCard& card, const CardPath& path);
  ~PathProbe();
  PathProbe(const PathProbe&) = delete;
  PathProbe& operator=(const PathProbe&) = delete;

  [[nodiscard]] bool succeeded() const noexcept { return succeeded_; }

 private:
  void on_open() noexcept override;
  void on_response(std::uint32_t tag, const transport::Response& response) noexcept override;
  void on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept override;
  void send_next();

  Reactor& reactor_;
  std::unique_ptr<BringUp> bring_up_;
  std::shared_ptr<transport::QueuePair> admin_;
  TimerId timer_{0};
  bool succeeded_{false};
};

}  // namespace akv::card
