#include "transport/authenticating_queue_pair.hpp"

#include <optional>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "nvme/connect.hpp"
#include "nvme/dhchap.hpp"

namespace akv::transport {
namespace {

namespace dhchap = nvme::dhchap;

// Advice to the operator when a card was required to prove its identity. The advice is appended to every kind
// of handshake failure, because an impostor can choose how the handshake fails.
constexpr const char* kUnprovenAdvice =
    "; the card has not proved its identity: check the secret and which process has the port, or set "
    "insecure_skip_verify for a hardware card";

class AuthenticatingQueuePair final : public QueuePair, private QueuePairListener {
 public:
  AuthenticatingQueuePair(const QueuePairConfig& config, QueuePairListener& listener,
                          const TransportFactory& make_transport)
      : listener_(listener),
        host_secret_(dhchap::Secret::parse(config.authentication.host_secret)),
        transport_(make_transport(*this)) {
    for (const std::string& secret : config.authentication.target_secrets())
      controller_secrets_.push_back(dhchap::Secret::parse(secret));
  }

  void start() override { transport_->start(); }
  bool submit(const Command& command, std::uint32_t tag) noexcept override {
    if (!handshake_) {  // The first command is Connect.
      const auto& data = *static_cast<const nvme::ConnectData*>(command.data.front().iov_base);
      handshake_.emplace(host_secret_, controller_secrets_, std::string(nvme::get_nqn(data.hostnqn)),
                         std::string(nvme::get_nqn(data.subnqn)));
      connect_tag_ = tag;
    }
    return transport_->submit(command, tag);
  }
  [[nodiscard]] bool reads_data_later(std::uint32_t bytes) const noexcept override {
    return transport_->reads_data_later(bytes);
  }
  [[nodiscard]] std::size_t max_vectors() const noexcept override { return transport_->max_vectors(); }
  [[nodiscard]] DmaDomain* dma_domain() const noexcept override { return transport_->dma_domain(); }
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept override {
    return transport_->command_id(tag);
  }
  [[nodiscard]] LinkStats link_stats() const noexcept override { return transport_->link_stats(); }
  [[nodiscard]] bool uses_tls() const noexcept override { return transport_->uses_tls(); }
  void flush() noexcept override { transport_->flush(); }
  void close(const std::string& reason) noexcept override { transport_->close(reason); }

 private:
  enum class State : std::uint8_t { connecting, sending, receiving, done, failed };

  void on_open() noexcept override { listener_.on_open(); }
  void on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept override {
    if (state_ == State::done) listener_.on_data_received(tag, bytes);
  }
  void on_closed(DisconnectReason cause, const std::string& reason) noexcept override {
    listener_.on_closed(state_ == State::failed ? DisconnectReason::auth_failed : cause, reason);
  }
  void on_response(std::uint32_t tag, const Response& response) noexcept override {
    if (state_ == State::done) return listener_.on_response(tag, response);
    try {
      if (state_ == State::connecting) return on_connected(response);
      advance(response.cqe.status());
    } catch (const std::runtime_error& error) {
      fail(error.what());
    }
  }

  void on_connected(const Response& response) {
    connect_response_ = response;
    // If the card must prove its identity, authenticate even when the card does not request authentication.
    // Otherwise an impostor could skip the proof.
    const bool required =
        (response.cqe.dw0 & nvme::kConnectAuthenticationRequired) != 0 || !controller_secrets_.empty();
    if (response.cqe.status() != nvme::kSuccess || !required) return complete_connect();
    connect_response_.cqe.dw0 &= ~nvme::kConnectAuthenticationRequired;
    transfer(State::sending, handshake_->negotiate());
  }

  void advance(nvme::Status status) {
    if (status != nvme::kSuccess)
      return fail("the card does not offer DH-HMAC-CHAP: " + nvme::describe_status(status));
    if (state_ == State::receiving) {
      dhchap::Bytes answer = handshake_->receive(message_);
      if (!answer.empty()) return transfer(State::sending, std::move(answer));
    }
    if (const auto failure = handshake_->failure()) return fail(std::string(to_string(*failure)));
    if (handshake_->succeeded()) return complete_connect();
    transfer(State::receiving, dhchap::Bytes(dhchap::kMaxMessageBytes));
  }

  void transfer(State state, dhchap::Bytes message) {
    state_ = state;
    message_ = std::move(message);
    const bool sending = state == State::sending;
    const auto type =
        sending ? nvme::FabricsType::authentication_send : nvme::FabricsType::authentication_receive;
    const iovec vector{message_.data(), message_.size()};
    const Command command{
        .sqe = dhchap::make_command(type, static_cast<std::uint32_t>(message_.size())),
        .direction = sending ? Direction::host_to_controller : Direction::controller_to_host,
        .data = {&vector, 1},
        .must_be_in_capsule = sending};
    if (!transport_->submit(command, connect_tag_)) return fail("cannot submit the command");
    transport_->flush();
  }

  void complete_connect() {
    state_ = State::done;
    listener_.on_response(connect_tag_, connect_response_);
  }

  void fail(const std::string& reason) {
    state_ = State::failed;
    const char* const advice = controller_secrets_.empty() ? "" : kUnprovenAdvice;
    transport_->close("authentication failed: " + reason + advice);
  }

  QueuePairListener& listener_;
  dhchap::Secret host_secret_;
  std::vector<dhchap::Secret> controller_secrets_;
  std::optional<dhchap::HostHandshake> handshake_;
  State state_{State::connecting};
  std::uint32_t connect_tag_{0};
  Response connect_response_;
  dhchap::Bytes message_;
  // Declared last, so that the transport is destroyed before message_, which it may still reference.
  std::shared_ptr<QueuePair> transport_;
};

}  // namespace

std::vector<std::string> Authentication::target_secrets() const {
  if (host_secret.empty() || insecure_skip_verify) return {};
  std::vector secrets{dhchap::Secret::parse(host_secret).derive_controller_secret().text()};
  if (!ctrl_secret.empty()) secrets.push_back(ctrl_secret);
  return secrets;
}

std::shared_ptr<QueuePair> make_authenticating_queue_pair(const QueuePairConfig& config,
                                                          QueuePairListener& listener,
                                                          const TransportFactory& make_transport) {
  return std::make_shared<AuthenticatingQueuePair>(config, listener, make_transport);
}

}  // namespace akv::transport
