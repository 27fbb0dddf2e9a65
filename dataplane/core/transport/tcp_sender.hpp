// NVMe/TCP initiator send path. Batches queued PDUs into sendmsg() calls.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "nvme/pdu.hpp"
#include "nvme/tls_stream.hpp"
#include "transport/iovec_list.hpp"
#include "transport/tcp_receiver.hpp"

namespace akv::transport {

// A queued PDU. The owner keeps it and its data alive until on_sent().
struct OutgoingPdu {
  std::array<std::byte, 256> header;
  std::uint32_t header_bytes{0};  // with digest and padding
  const IovecList* data{nullptr};
  std::uint32_t data_offset{0};
  std::uint32_t data_bytes{0};
  std::array<std::byte, nvme::kDigestBytes> digest;
  std::uint32_t digest_bytes{0};
  std::uint32_t sent{0};
  std::uint32_t owner{0};
  bool cancelled{false};  // skip this PDU unless it is partly sent

  [[nodiscard]] std::uint32_t bytes() const noexcept {
    return cancelled && sent == 0 ? 0 : header_bytes + data_bytes + digest_bytes;
  }

  // Encodes `pdu` and attaches `bytes` of payload, starting at `offset` in `from`.
  template <nvme::WireStruct T>
  void prepare(const T& pdu, const IovecList& from, std::uint32_t offset, std::uint32_t bytes,
               const nvme::Framing& framing) noexcept {
    header_bytes = static_cast<std::uint32_t>(nvme::encode_pdu(std::span(header), pdu, bytes, framing));
    attach(from, offset, bytes, framing.ddgst && bytes > 0);
  }
  // Encodes an ICReq, which has no data or digests.
  template <nvme::WireStruct T>
  void prepare_handshake(const T& pdu) noexcept {
    nvme::write_wire(header, pdu);
    header_bytes = sizeof pdu;
    attach(IovecList(), 0, 0, false);
  }

 private:
  void attach(const IovecList& from, std::uint32_t offset, std::uint32_t bytes, bool with_digest) noexcept;
};

class SendListener {
 public:
  // Called when the PDU is fully written to the socket or skipped as cancelled. May call push().
  virtual void on_sent(OutgoingPdu& pdu) noexcept = 0;

 protected:
  ~SendListener() = default;
};

class TcpSender {
 public:
  // `capacity` is the maximum number of queued PDUs.
  TcpSender(SendListener& listener, std::size_t capacity);

  void push(OutgoingPdu& pdu) noexcept;
  void stop() noexcept { count_ = 0; }
  [[nodiscard]] bool idle() const noexcept { return count_ == 0; }
  // Returns true while a PDU is partly sent, when nothing else may be written to the socket.
  [[nodiscard]] bool mid_pdu() const noexcept { return count_ > 0 && front().sent > 0; }

  // Sends until the queue is empty, or sets `blocked` if the socket fills up first.
  [[nodiscard]] std::optional<TransportError> flush(nvme::SocketStream stream, bool& blocked) noexcept;

 private:
  struct Batch {
    std::array<iovec, 64> vectors;
    std::size_t count{0};
    std::size_t bytes{0};
  };

  [[nodiscard]] OutgoingPdu& front() const noexcept { return *ring_[first_]; }
  void gather(Batch& batch) const noexcept;
  [[nodiscard]] static bool add_pdu(const OutgoingPdu& pdu, Batch& batch) noexcept;
  void advance(std::size_t bytes) noexcept;

  SendListener& listener_;
  std::vector<OutgoingPdu*> ring_;
  std::size_t first_{0};
  std::size_t count_{0};
};

}  // namespace akv::transport
