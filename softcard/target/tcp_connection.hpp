// NVMe/TCP (NVMe TCP Transport 1.0) on the target: one TCP connection is one queue pair.
#pragma once

#include <cstdint>
#include <list>
#include <memory>
#include <optional>
#include <span>

#include "base/process_memory.hpp"
#include "base/unique_fd.hpp"
#include "nvme/pdu.hpp"
#include "nvme/tls_stream.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/transport/receiver.hpp"
#include "softcard/transport/tx_queue.hpp"

namespace akv::softcard {

class TcpConnection final : public Connection, private FdHandler {
 public:
  TcpConnection(Target& target, std::uint64_t id, std::shared_ptr<Peer> peer, UniqueFd socket);
  ~TcpConnection() override;

  [[nodiscard]] TransportLimits limits() const noexcept override;
  void flush() override;

 private:
  // A response that has one data PDU in tx_, and more data to send.
  struct PartlySent {
    Response response;
    std::size_t offset{0};        // of the first byte that is not queued yet
    std::uint64_t pdu_number{0};  // the value of tx_.sent() once the queued PDU has been sent
  };

  void on_events(std::uint32_t events) noexcept override;
  void send(Response response) override;
  void fetch_value(std::uint16_t tag, const Transfer& transfer) override;
  void on_queue_overrun() override;
  void check_transport_deadlines(TimePoint now) override;
  [[nodiscard]] bool waits_for_host() const noexcept override;
  [[nodiscard]] std::uint64_t moved_bytes() const noexcept override;
  void drop() override;
  void leave_reactor() noexcept override { reactor().remove(socket_.get()); }
  void join_reactor() override;
  [[nodiscard]] bool host_has_disconnected() const noexcept override;
  void close_transport() noexcept override;

  void handle_events(std::uint32_t events);
  [[nodiscard]] bool secure();
  [[nodiscard]] bool start_tls_if_offered();
  [[nodiscard]] bool continue_tls_handshake();
  void fail_tls(const char* error);
  [[nodiscard]] bool requires_tls() const noexcept;
  void receive();
  [[nodiscard]] bool must_pause(bool resuming);
  void process();
  [[nodiscard]] bool process_one();
  void handle_pdu(const nvme::PduHeader& header);
  void initialize(const nvme::PduHeader& header);
  void begin_capsule(const nvme::PduHeader& header);
  void begin_h2c_data(const nvme::PduHeader& header);
  void end_data();
  void end_h2c_data(std::uint16_t tag);
  [[nodiscard]] bool check_data_digest();
  void send_from(std::size_t offset, Response response);
  void continue_responses();
  void update_interest();
  void terminate(const nvme::FatalError& error, std::span<const std::byte> header);
  void drain();
  void update_pdu_deadline(TimePoint now);
  void account() { set_transport_bytes(tx_.held() + request_.view().size()); }
  [[nodiscard]] nvme::SocketStream stream() const noexcept { return {socket_.get(), tls_.get()}; }
  [[nodiscard]] bool has_output() const noexcept { return !tx_.empty() || stream().has_output(); }

  UniqueFd socket_;
  SocketShare socket_share_;
  std::unique_ptr<nvme::TlsStream> tls_;
  bool carries_pdus_{false};  // the TLS handshake has finished, or the host does not use TLS
  std::uint32_t interest_{0};
  bool initialized_{false};  // ICReq has been received
  bool resets_{false};
  bool paused_{false};  // the socket is not being read, because of must_pause() or capsule_waits_

  nvme::ReceiveRules rules_;
  nvme::Framing send_framing_{};
  Receiver rx_;
  TxQueue tx_;
  std::list<PartlySent> partly_sent_;
  Request request_{};                     // capsule being received
  bool capsule_waits_{false};             // a capsule is waiting for a buffer, and its header is still in rx_
  std::optional<std::uint16_t> h2c_tag_;  // TTAG of the H2CData being received
  std::uint32_t h2c_bytes_{0};

  std::optional<TimePoint> pdu_deadline_;
  std::optional<TimePoint> tx_deadline_;
  std::uint64_t tx_sent_{0};
};

}  // namespace akv::softcard
