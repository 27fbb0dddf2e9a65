#include "transport/tcp_sender.hpp"

#include <algorithm>
#include <cerrno>
#include <system_error>

#include "base/bytes.hpp"
#include "base/crc32c.hpp"
#include "base/guarded_memory.hpp"

namespace akv::transport {
namespace {

// No further PDU is added to a sendmsg() of this size, because larger writes would only delay the reactor's
// other sockets.
constexpr std::size_t kBytesPerCall = std::size_t{1} << 20U;
constexpr std::size_t kVectorsPerPdu = kMaxVectors + 2;
// Limit on retries of a send that fails with EFAULT. One retry is enough unless a client keeps truncating and
// extending its shared-memory region.
constexpr int kMaxSendEfaultRetries = 64;

}  // namespace

void OutgoingPdu::attach(const IovecList& from, std::uint32_t offset, std::uint32_t bytes,
                         bool with_digest) noexcept {
  data = bytes > 0 ? &from : nullptr;
  data_offset = offset;
  data_bytes = bytes;
  digest_bytes = 0;
  sent = 0;
  cancelled = false;
  if (!with_digest) return;
  std::array<iovec, kMaxVectors> pieces;
  Crc32c crc;
  for (const iovec& piece : std::span(pieces).first(from.slice(offset, bytes, pieces))) {
    crc.update({static_cast<const std::byte*>(piece.iov_base), piece.iov_len});
  }
  store_le(digest.data(), crc.value());
  digest_bytes = nvme::kDigestBytes;
}

TcpSender::TcpSender(SendListener& listener, std::size_t capacity) : listener_(listener), ring_(capacity) {}

void TcpSender::push(OutgoingPdu& pdu) noexcept {
  ring_[(first_ + count_) % ring_.size()] = &pdu;
  ++count_;
}

// Returns false if the batch is full.
bool TcpSender::add_pdu(const OutgoingPdu& pdu, Batch& batch) noexcept {
  if (pdu.bytes() == 0) return true;
  if (batch.vectors.size() - batch.count < kVectorsPerPdu) return false;
  std::uint32_t skip = pdu.sent;
  const auto add = [&](const std::byte* from, std::uint32_t bytes) {
    const std::uint32_t skipped = std::min(skip, bytes);
    skip -= skipped;
    if (bytes == skipped) return;
    batch.vectors[batch.count++] = {const_cast<std::byte*>(from) + skipped, bytes - skipped};
  };
  add(pdu.header.data(), pdu.header_bytes);
  const std::uint32_t skipped = std::min(skip, pdu.data_bytes);
  skip -= skipped;
  if (pdu.data_bytes > skipped) {
    const auto space = std::span(batch.vectors).subspan(batch.count);
    batch.count += pdu.data->slice(pdu.data_offset + skipped, pdu.data_bytes - skipped, space);
  }
  add(pdu.digest.data(), pdu.digest_bytes);
  batch.bytes += pdu.bytes() - pdu.sent;
  return true;
}

void TcpSender::gather(Batch& batch) const noexcept {
  for (std::size_t i = 0; i < count_ && batch.bytes < kBytesPerCall; ++i) {
    if (!add_pdu(*ring_[(first_ + i) % ring_.size()], batch)) return;
  }
}

// Records that `bytes` were sent, and calls on_sent() for each finished PDU. All PDUs are updated before the
// first callback, because on_sent() may push or cancel a PDU, or stop the sender.
void TcpSender::advance(std::size_t bytes) noexcept {
  for (std::size_t i = 0; i < count_ && bytes > 0; ++i) {
    OutgoingPdu& pdu = *ring_[(first_ + i) % ring_.size()];
    const auto taken = static_cast<std::uint32_t>(std::min<std::size_t>(pdu.bytes() - pdu.sent, bytes));
    pdu.sent += taken;
    bytes -= taken;
  }
  while (count_ > 0 && front().sent == front().bytes()) {
    OutgoingPdu& pdu = front();
    first_ = (first_ + 1) % ring_.size();
    --count_;
    listener_.on_sent(pdu);
  }
}

std::optional<TransportError> TcpSender::flush(nvme::SocketStream stream, bool& blocked) noexcept {
  blocked = false;
  int efault_retries = 0;
  while (count_ > 0) {
    Batch batch;
    gather(batch);
    const ssize_t sent = batch.bytes == 0 ? 0 : stream.send(std::span(batch.vectors).first(batch.count));
    if (sent < 0) {
      if (errno == EINTR) continue;
      // EFAULT means that a client truncated its shared-memory region. touch_pages() has the region replaced
      // with zeros, so the send can continue. The stored value then fails its checksum when it is read.
      if (errno == EFAULT && ++efault_retries <= kMaxSendEfaultRetries) {
        touch_pages(std::span(batch.vectors).first(batch.count));
        continue;
      }
      blocked = errno == EAGAIN;
      if (blocked) return std::nullopt;
      return error_from_errno("send", errno);
    }
    advance(static_cast<std::size_t>(sent));
    blocked = static_cast<std::size_t>(sent) < batch.bytes && count_ > 0;
    if (blocked) return std::nullopt;
  }
  if (stream.flush()) return std::nullopt;
  blocked = errno == EAGAIN;
  if (blocked) return std::nullopt;
  return error_from_errno("send", errno);
}

}  // namespace akv::transport
