// NVMe/TCP (NVMe TCP Transport 1.0): one TCP connection is one queue pair.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "base/address.hpp"
#include "base/process_memory.hpp"
#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "nvme/tls_stream.hpp"
#include "transport/queue_pair.hpp"
#include "transport/tcp_receiver.hpp"
#include "transport/tcp_request.hpp"
#include "transport/tcp_sender.hpp"

namespace akv::transport {

struct TcpQueuePairConfig {
  Address address;
  std::chrono::milliseconds connect_timeout{3000};  // all TCP connects, TLS handshakes and ICReq/ICResp
  std::uint32_t depth{32};                          // commands outstanding, 1..1023
  std::uint32_t in_capsule_bytes{0};                // the target's in-capsule data limit, from IOCCSZ
  // Size limit for in-capsule data and, unless data digests are on, for the data of each H2CData PDU. The
  // limit reduces head-of-line blocking. The target's limits also apply.
  std::uint32_t h2c_bytes{512U << 10U};
  DigestPolicy header_digest{DigestPolicy::off};
  DigestPolicy data_digest{DigestPolicy::off};
  std::uint8_t hpda{0};
  std::uint32_t max_r2ts{R2tQueue::kCapacity};  // outstanding R2Ts per command (MAXR2T + 1), 1..4
  std::vector<nvme::HostPsk> psks{};  // offered in this order; without any, the connection uses no TLS
};

class TcpQueuePair final : public QueuePair, private FdHandler, private PduHandler, private SendListener {
 public:
  TcpQueuePair(Reactor& reactor, const TcpQueuePairConfig& config, QueuePairListener& listener);
  ~TcpQueuePair() override;

  void start() override;
  [[nodiscard]] bool submit(const Command& command, std::uint32_t tag) noexcept override;
  // Data outside the capsule is read only on R2T.
  [[nodiscard]] bool reads_data_later(std::uint32_t bytes) const noexcept override {
    return !in_capsule(bytes);
  }
  [[nodiscard]] bool in_capsule(std::uint32_t bytes) const noexcept {
    return bytes <= std::min(config_.in_capsule_bytes, config_.h2c_bytes);
  }
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept override;
  [[nodiscard]] LinkStats link_stats() const noexcept override { return tcp_link_stats(socket_.get()); }
  [[nodiscard]] bool uses_tls() const noexcept override { return !config_.psks.empty(); }
  void flush() noexcept override;
  void close(const std::string& reason) noexcept override;

 private:
  enum class State : std::uint8_t { idle, connecting, securing, initializing, open, closed };
  using MaybeError = std::optional<TransportError>;

  void on_events(std::uint32_t events) noexcept override;
  void open_socket();
  void finish_connect() noexcept;
  void continue_tls_handshake() noexcept;
  void offer_next_psk() noexcept;
  void send_ic_req() noexcept;
  MaybeError on_ic_resp(const nvme::IcResp& response) override;
  MaybeError on_response(const nvme::Cqe& cqe) override;
  MaybeError on_r2t(const nvme::R2t& r2t) override;
  MaybeError on_c2h_data(const nvme::DataPdu& pdu, std::uint32_t bytes,
                         PayloadDestination& destination) override;
  void on_payload(std::uint16_t cid, std::uint32_t end) noexcept override;
  MaybeError on_c2h_data_end(const nvme::DataPdu& pdu, bool digest_ok) override;
  void on_sent(OutgoingPdu& pdu) noexcept override;

  void push_capsule(TcpRequest& req, nvme::Sqe sqe) noexcept;
  void push_data(TcpRequest& req) noexcept;
  void complete(TcpRequest& req) noexcept;
  void fail(const TransportError& failure) noexcept;
  void disconnect(const TransportError& failure) noexcept;
  void send_term_req(const nvme::FatalError& error) noexcept;
  void watch_writable(bool writable) noexcept;
  void set_low_watermark(std::uint32_t bytes) noexcept;
  void update_low_watermark() noexcept;
  void close_socket() noexcept;
  [[nodiscard]] nvme::SocketStream stream() const noexcept { return {socket_.get(), tls_.get()}; }

  Reactor& reactor_;
  const TcpQueuePairConfig config_;
  QueuePairListener& listener_;
  State state_{State::idle};
  UniqueFd socket_;
  SocketShare socket_share_;
  std::unique_ptr<nvme::TlsStream> tls_;
  std::size_t psk_index_{0};
  std::string psk_refusal_;  // the error of the first handshake in which the target refused a key
  TimerId connect_timer_{0};
  bool watching_writable_{false};
  std::uint32_t low_watermark_{1};  // current SO_RCVLOWAT
  std::uint32_t max_h2c_{0};
  nvme::Framing framing_;  // for outgoing PDUs
  TcpRequestPool requests_;
  OutgoingPdu handshake_{};
  TcpSender sender_;
  TcpReceiver receiver_;
};

[[nodiscard]] std::shared_ptr<QueuePair> make_tcp_queue_pair(Reactor& reactor,
                                                             const TcpQueuePairConfig& config,
                                                             QueuePairListener& listener);

}  // namespace akv::transport
