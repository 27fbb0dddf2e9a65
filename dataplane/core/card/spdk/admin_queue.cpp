#include "card/spdk/admin_queue.hpp"

#include <algorithm>
#include <span>
#include <system_error>
#include <utility>

#include "card/spdk/io_queue_pair.hpp"

namespace akv::card::spdk {

AdminQueue::AdminQueue(Reactor& reactor, Target target, bool busy_poll,
                       transport::QueuePairListener& listener)
    : listener_(listener), busy_poll_(busy_poll), uses_tls_(target.options.tls_psk != nullptr) {
  Attachment::Events events{
      .attached = [this](std::uint64_t cap, std::uint16_t queues) { on_attached(cap, queues); },
      .failed = [this](const transport::TransportError& error) { disconnect(error); }};
  attachment_ = std::make_shared<Attachment>(reactor, std::move(target), std::move(events));
}

AdminQueue::~AdminQueue() {
  if (attachment_) attachment_->close();
}

void AdminQueue::start() {
  try {
    attachment_->start();
  } catch (const std::system_error& error) {
    disconnect({.reason = error.what(), .cause = transport::DisconnectReason::local});
  }
}

void AdminQueue::on_attached(std::uint64_t cap, std::uint16_t io_queues) {
  controller_.cap = cap;
  controller_.io_queues = io_queues;
  controller_.make_io_queue = [attachment = attachment_, busy_poll = busy_poll_](
                                  Reactor& reactor, const transport::QueuePairConfig& config,
                                  transport::QueuePairListener& listener) {
    return make_io_queue_pair(reactor, attachment->controller(), config, busy_poll, listener);
  };
  listener_.on_open();
}

bool AdminQueue::submit(const transport::Command& command, std::uint32_t tag) noexcept {
  if (!attachment_ || command.data.size() > 1 ||
      command.direction == transport::Direction::host_to_controller)
    return false;
  const iovec buffer = command.data.empty() ? iovec{} : command.data.front();
  attachment_->submit(command.sqe, static_cast<std::uint32_t>(buffer.iov_len),
                      [this, tag, buffer](const nvme::Cqe& cqe, std::span<const std::byte> data) {
                        std::ranges::copy(data, static_cast<std::byte*>(buffer.iov_base));
                        listener_.on_response(tag, {.cqe = cqe});
                      });
  return true;
}

void AdminQueue::close(const std::string& reason) noexcept {
  disconnect({.reason = reason, .cause = transport::DisconnectReason::requested});
}

void AdminQueue::disconnect(const transport::TransportError& error) noexcept {
  if (!attachment_) return;
  std::exchange(attachment_, nullptr)->close();
  listener_.on_closed(error.cause, error.reason);
}

}  // namespace akv::card::spdk
