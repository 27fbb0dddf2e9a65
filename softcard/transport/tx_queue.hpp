// NVMe/TCP target send path. Batches PDUs into sendmsg() calls without copying their payloads.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <span>

#include "base/crc32c.hpp"
#include "nvme/pdu.hpp"
#include "nvme/tls_stream.hpp"
#include "softcard/common/value.hpp"

namespace akv::softcard {

class TxQueue {
 public:
  enum class Result : std::uint8_t { done, blocked, failed };

  template <nvme::WireStruct T>
  void push(const T& pdu, const nvme::Framing& framing, Payload payload);
  template <nvme::WireStruct T>
  void push(const T& pdu, const nvme::Framing& framing) {
    push(pdu, framing, Payload{});
  }

  // Fault injection: invalidates the data digest of the last PDU pushed.
  void corrupt_last_digest() noexcept { items_.back().digest[0] ^= std::byte{1}; }

  // Sends queued PDUs. Returns `blocked` if PDUs remain, because the socket is full or the call has reached
  // its byte limit. The limit keeps one connection from delaying the others.
  [[nodiscard]] Result flush(nvme::SocketStream stream) noexcept;

  // Switches to SPDK's digest convention; see nvme::padded_data_digest().
  void pad_digests() noexcept { pad_digests_ = true; }

  [[nodiscard]] bool empty() const noexcept { return items_.empty(); }
  [[nodiscard]] std::size_t size() const noexcept { return items_.size(); }
  // Returns the bytes of memory that the queued PDUs keep allocated.
  [[nodiscard]] std::uint64_t held() const noexcept { return held_; }
  // Returns the number of PDUs fully sent, for stall detection.
  [[nodiscard]] std::uint64_t sent() const noexcept { return sent_; }
  // Returns the size of the oldest queued PDU, or 0 if the queue is empty.
  [[nodiscard]] std::uint64_t head_bytes() const noexcept {
    return items_.empty() ? 0 : items_.front().size();
  }

 private:
  // Maximum size of a PDU before its data. It fits ICResp, or a 24-byte header and digest padded to the
  // largest data alignment that a host can request (HPDA).
  static constexpr std::size_t kPrefixMax = 128;

  struct Item {
    std::array<std::byte, kPrefixMax> prefix;
    std::size_t prefix_bytes{0};
    Payload payload;
    std::array<std::byte, nvme::kDigestBytes> digest{};
    std::size_t digest_bytes{0};

    [[nodiscard]] std::size_t size() const noexcept {
      return prefix_bytes + payload.bytes.size() + digest_bytes;
    }
    [[nodiscard]] std::size_t held() const noexcept { return sizeof(Item) + payload.held(); }
  };

  void finish_push(Item& item, bool ddgst) noexcept;
  void consume(std::size_t bytes) noexcept;

  std::deque<Item> items_;
  bool pad_digests_{false};
  std::size_t head_sent_{0};  // bytes of the first item already sent
  std::uint64_t held_{0};
  std::uint64_t sent_{0};
};

template <nvme::WireStruct T>
void TxQueue::push(const T& pdu, const nvme::Framing& framing, Payload payload) {
  static_assert(sizeof(T) <= kPrefixMax);
  auto& item = items_.emplace_back();
  const auto data = static_cast<std::uint32_t>(payload.bytes.size());
  item.payload = std::move(payload);
  item.prefix_bytes = nvme::encode_pdu(item.prefix, pdu, data, framing);
  finish_push(item, framing.ddgst && data != 0);
}

}  // namespace akv::softcard
