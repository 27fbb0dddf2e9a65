#include "transport/tls_negotiation.hpp"

#include <optional>
#include <stdexcept>
#include <utility>

namespace akv::transport {
namespace {

// The specification has no status for a refusal of plain TCP. A card that requires TLS terminates or closes
// the connection, or sends a TLS alert, which is no valid PDU.
bool may_require_tls(DisconnectReason cause) noexcept {
  switch (cause) {
    case DisconnectReason::tls_required:
    case DisconnectReason::terminated:
    case DisconnectReason::closed:
    case DisconnectReason::reset:
    case DisconnectReason::protocol:
      return true;
    default:
      return false;
  }
}

// An admin queue that tries plain TCP, and then TLS.
class PlainFirstQueuePair final : public QueuePair, private QueuePairListener {
 public:
  PlainFirstQueuePair(QueuePairFactory make, Reactor& reactor, QueuePairConfig config,
                      QueuePairListener& listener)
      : make_(std::move(make)),
        reactor_(reactor),
        config_(std::move(config)),
        listener_(listener),
        plain_(make_(reactor_, config_, *this)) {}

  void start() override { plain_->start(); }
  bool submit(const Command& command, std::uint32_t tag) noexcept override {
    return current().submit(command, tag);
  }
  [[nodiscard]] bool uses_tls() const noexcept override { return tls_ != nullptr; }
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept override {
    return current().command_id(tag);
  }
  [[nodiscard]] const AttachedController* attached() const noexcept override { return current().attached(); }
  void flush() noexcept override { current().flush(); }
  void close(const std::string& reason) noexcept override { current().close(reason); }

 private:
  [[nodiscard]] QueuePair& current() const noexcept { return tls_ ? *tls_ : *plain_; }

  void on_open() noexcept override {
    has_opened_ = true;
    listener_.on_open();
  }
  void on_response(std::uint32_t tag, const Response& response) noexcept override {
    listener_.on_response(tag, response);
  }
  void on_closed(DisconnectReason cause, const std::string& reason) noexcept override {
    if (has_opened_) return listener_.on_closed(cause, reason);
    if (!tls_ && may_require_tls(cause)) return start_tls({.reason = reason, .cause = cause});
    // If the card has no TLS, it had another reason to refuse plain TCP.
    if (tls_ && cause == DisconnectReason::tls_failed && plain_error_.cause != DisconnectReason::tls_required)
      return listener_.on_closed(plain_error_.cause, plain_error_.reason);
    listener_.on_closed(cause, reason);
  }

  void start_tls(TransportError plain_error) noexcept {
    plain_error_ = std::move(plain_error);
    config_.tls = true;
    try {
      tls_ = make_(reactor_, config_, *this);
    } catch (const std::invalid_argument& error) {
      return listener_.on_closed(DisconnectReason::tls_failed, error.what());
    }
    tls_->start();
  }

  const QueuePairFactory make_;
  Reactor& reactor_;
  QueuePairConfig config_;
  QueuePairListener& listener_;
  bool has_opened_{false};
  TransportError plain_error_;
  std::shared_ptr<QueuePair> plain_;  // kept after its failure, because it is then on the call stack
  std::shared_ptr<QueuePair> tls_;
};

}  // namespace

std::shared_ptr<QueuePair> make_admin_queue_pair(const QueuePairFactory& make, Reactor& reactor,
                                                 QueuePairConfig config, QueuePairListener& listener) {
  const Authentication& authentication = config.authentication;
  const bool can_use_tls =
      config.address.transport() == Transport::tcp && !authentication.host_secret.empty();
  if (!can_use_tls) return make(reactor, config, listener);
  if (authentication.allow_plain_tcp || authentication.insecure_skip_verify ||
      is_local_address(config.address.get())) {
    return std::make_shared<PlainFirstQueuePair>(make, reactor, std::move(config), listener);
  }
  config.tls = true;
  return make(reactor, config, listener);
}

}  // namespace akv::transport
