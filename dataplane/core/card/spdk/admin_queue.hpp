// The admin queue of an SPDK controller, for use on the thread of the worker NvmeCard::owner.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "card/spdk/attachment.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card::spdk {

// The queue opens once SPDK has initialized the controller. A command may receive data into at most one
// vector, and cannot send data.
class AdminQueue final : public transport::QueuePair {
 public:
  AdminQueue(Reactor& reactor, Target target, bool busy_poll, transport::QueuePairListener& listener);
  ~AdminQueue() override;
  AdminQueue(const AdminQueue&) = delete;
  AdminQueue& operator=(const AdminQueue&) = delete;

  void start() override;
  [[nodiscard]] bool submit(const transport::Command& command, std::uint32_t tag) noexcept override;
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t /*tag*/) const noexcept override {
    return std::nullopt;
  }
  [[nodiscard]] const transport::AttachedController* attached() const noexcept override {
    return &controller_;
  }
  [[nodiscard]] bool uses_tls() const noexcept override { return uses_tls_; }
  void flush() noexcept override {}  // submit() wakes the controller's thread
  void close(const std::string& reason) noexcept override;

 private:
  void on_attached(std::uint64_t cap, std::uint16_t io_queues);
  void disconnect(const transport::TransportError& error) noexcept;

  transport::QueuePairListener& listener_;
  const bool busy_poll_;
  const bool uses_tls_;
  std::shared_ptr<Attachment> attachment_;  // null once closed
  transport::AttachedController controller_;
};

}  // namespace akv::card::spdk
