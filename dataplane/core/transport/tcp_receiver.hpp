// NVMe/TCP initiator receive path. Parses PDUs and reads payloads directly into command buffers.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "base/crc32c.hpp"
#include "nvme/pdu.hpp"
#include "nvme/tls_stream.hpp"
#include "transport/iovec_list.hpp"
#include "transport/transport_error.hpp"

namespace akv::transport {

// Destination of a C2HData payload. The list must stay valid until on_c2h_data_end() or stop().
struct PayloadDestination {
  const IovecList* buffer{nullptr};
  std::uint32_t offset{0};
};

// Receives PDUs whose framing is valid. Returning an error closes the connection.
class PduHandler {
 public:
  virtual std::optional<TransportError> on_ic_resp(const nvme::IcResp& response) = 0;
  virtual std::optional<TransportError> on_response(const nvme::Cqe& cqe) = 0;
  virtual std::optional<TransportError> on_r2t(const nvme::R2t& r2t) = 0;
  // Must set `destination` for the `bytes` of payload that follow.
  virtual std::optional<TransportError> on_c2h_data(const nvme::DataPdu& pdu, std::uint32_t bytes,
                                                    PayloadDestination& destination) = 0;
  // Reports that command `cid` has received data up to offset `end`.
  virtual void on_payload(std::uint16_t cid, std::uint32_t end) noexcept = 0;
  // `digest_ok` is false on a data digest mismatch.
  virtual std::optional<TransportError> on_c2h_data_end(const nvme::DataPdu& pdu, bool digest_ok) = 0;

 protected:
  ~PduHandler() = default;
};

class TcpReceiver {
 public:
  // `hpda` must match the ICReq.
  TcpReceiver(PduHandler& listener, std::uint8_t hpda) noexcept;

  // Takes effect with the next PDU.
  void use_digests(bool header, bool data) noexcept;
  // Prevents further buffer writes. May be called from within receive().
  void stop() noexcept { stopped_ = true; }

  // Reads available data. The number of reads is limited for fairness to other sockets.
  [[nodiscard]] std::optional<TransportError> receive(nvme::SocketStream stream);

  [[nodiscard]] std::uint32_t payload_remaining() const noexcept {
    return state_ == State::payload ? remaining_ : 0;
  }

  // Returns the header bytes to include in H2CTermReq.
  [[nodiscard]] std::span<const std::byte> offending_header() const noexcept;

 private:
  enum class State : std::uint8_t { header, payload, data_digest };

  [[nodiscard]] std::optional<TransportError> consume(std::size_t bytes);
  [[nodiscard]] std::optional<TransportError> parse();
  [[nodiscard]] std::optional<TransportError> step(bool& need_more);
  [[nodiscard]] std::optional<TransportError> parse_header(bool& need_more);
  [[nodiscard]] TransportError termination_error(const nvme::TermReq& request) const;
  [[nodiscard]] std::optional<TransportError> dispatch(const nvme::PduHeader& header);
  [[nodiscard]] std::optional<TransportError> begin_data(const nvme::PduHeader& header);
  [[nodiscard]] std::optional<TransportError> end_data();
  [[nodiscard]] std::size_t gather(std::span<iovec> out) noexcept;
  void compact_staging() noexcept;
  void payload_arrived(std::uint32_t bytes) noexcept;
  void copy_staged_payload() noexcept;
  [[nodiscard]] std::span<const std::byte> staged() const noexcept;

  // The staging buffer holds headers and any payload bytes read along with them.
  static constexpr std::size_t kStagingBytes = 4096;
  static constexpr std::size_t kMaxHeader = 255;

  PduHandler& listener_;
  nvme::ReceiveRules rules_;
  State state_{State::header};
  bool stopped_{false};
  bool initialized_{false};  // ICResp was received
  nvme::DataPdu data_{};
  PayloadDestination destination_{};
  std::uint32_t remaining_{0};
  Crc32c crc_;
  std::size_t begin_{0};
  std::size_t end_{0};
  alignas(64) std::array<std::byte, kStagingBytes> staging_{};
};

}  // namespace akv::transport
