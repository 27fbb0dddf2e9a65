#include "transport/tcp_receiver.hpp"

#include <sys/uio.h>

#include <cerrno>
#include <cstddef>
#include <cstring>
#include <limits>
#include <utility>

#include "base/bytes.hpp"
#include "base/erasure.hpp"
#include "base/guarded_memory.hpp"
#include "nvme/pdu.hpp"

namespace akv::transport {
namespace {

constexpr int kReadsPerCall = 16;
// Keeps each read small enough to still be in the CPU cache when on_payload() checksums it.
constexpr std::uint32_t kMaxReadBytes = std::uint32_t{256} << 10U;
constexpr int kMaxEfaultRetries = 64;  // see touch_pages()

// Classifies a header error by its status and, for an invalid field, by the field's offset in `error.info`.
DisconnectReason classify_error(const nvme::FatalError& error) noexcept {
  if (error.status == nvme::FatalStatus::header_digest) return DisconnectReason::wrong_digest;
  if (error.status == nvme::FatalStatus::data_limit_exceeded) return DisconnectReason::wrong_length;
  if (error.status != nvme::FatalStatus::invalid_header_field) return DisconnectReason::protocol;
  switch (error.info) {
    case offsetof(nvme::CommonHeader, hlen):
    case offsetof(nvme::CommonHeader, pdo):
    case offsetof(nvme::CommonHeader, plen):
    case offsetof(nvme::DataPdu, datal):
      return DisconnectReason::wrong_length;
    default:
      return DisconnectReason::protocol;
  }
}

TransportError header_error(const nvme::FatalError& error) {
  return {"protocol violation by the target: " + std::string(to_string(error.status)) + " (" +
              std::to_string(error.info) + ")",
          error, classify_error(error)};
}

TransportError out_of_sequence(nvme::PduType type) {
  return {"the target sent an out-of-sequence PDU of type " + std::to_string(static_cast<unsigned>(type)),
          nvme::FatalError{nvme::FatalStatus::sequence_error}};
}

}  // namespace

TcpReceiver::TcpReceiver(PduHandler& listener, std::uint8_t hpda) noexcept : listener_(listener) {
  rules_.role = nvme::Role::host;
  rules_.framing.pda = hpda;
  rules_.max_data = std::numeric_limits<std::uint32_t>::max();  // checked per command against its buffer
}

void TcpReceiver::use_digests(bool header, bool data) noexcept {
  rules_.framing.hdgst = header;
  rules_.framing.ddgst = data;
}

std::span<const std::byte> TcpReceiver::staged() const noexcept {
  return std::span(staging_).subspan(begin_, end_ - begin_);
}

std::span<const std::byte> TcpReceiver::offending_header() const noexcept {
  return staged().first(std::min(staged().size(), sizeof(nvme::R2t)));
}

void TcpReceiver::compact_staging() noexcept {
  if (begin_ == end_) {
    begin_ = end_ = 0;
  } else if (kStagingBytes - begin_ < kMaxHeader) {
    std::memmove(staging_.data(), staging_.data() + begin_, end_ - begin_);
    end_ -= begin_;
    begin_ = 0;
  }
}

// Fills `out` with the vectors for one readv(), and returns their number. Any pending payload goes directly
// to the command's buffer. The digest and headers that follow the payload go to `staging_`.
std::size_t TcpReceiver::gather(std::span<iovec> out) noexcept {
  compact_staging();
  std::size_t count = 0;
  if (state_ == State::payload) {
    const std::uint32_t piece = std::min(remaining_, kMaxReadBytes);
    count = destination_.buffer->slice(destination_.offset, piece, out.first(kMaxVectors));
    if (piece < remaining_) return count;
  }
  out[count++] = {staging_.data() + end_, kStagingBytes - end_};
  return count;
}

std::optional<TransportError> TcpReceiver::receive(nvme::SocketStream stream) {
  int efault_retries = 0;
  for (int reads = 0; (reads < kReadsPerCall || stream.has_input()) && !stopped_; ++reads) {
    std::array<iovec, kMaxVectors + 1> vectors;
    const std::size_t count = gather(vectors);
    std::size_t space = 0;
    for (const iovec& vector : std::span(vectors).first(count))
      space += vector.iov_len;
    const ssize_t bytes_read = stream.read(std::span(vectors).first(count));
    if (bytes_read == 0)
      return TransportError{"the target closed the connection", {}, DisconnectReason::closed};
    if (bytes_read < 0) {
      if (errno == EINTR) continue;
      if (errno == EAGAIN) return std::nullopt;
      if (errno == EFAULT && ++efault_retries <= kMaxEfaultRetries) {
        touch_pages(std::span(vectors).first(count));
        --reads;
        continue;
      }
      return error_from_errno("receive", errno);
    }
    if (auto failure = consume(static_cast<std::size_t>(bytes_read))) return failure;
    if (static_cast<std::size_t>(bytes_read) < space) return std::nullopt;  // socket drained
  }
  return std::nullopt;
}

std::optional<TransportError> TcpReceiver::consume(std::size_t bytes) {
  if (state_ == State::payload) {
    const auto direct = static_cast<std::uint32_t>(std::min<std::size_t>(bytes, remaining_));
    payload_arrived(direct);
    bytes -= direct;
  }
  end_ += bytes;
  return parse();
}

// Accounts for `bytes` just written to the destination.
void TcpReceiver::payload_arrived(std::uint32_t bytes) noexcept {
  if (rules_.framing.ddgst) {
    std::array<iovec, kMaxVectors> pieces;
    const std::size_t count = destination_.buffer->slice(destination_.offset, bytes, pieces);
    for (const iovec& piece : std::span(pieces).first(count)) {
      crc_.update({static_cast<const std::byte*>(piece.iov_base), piece.iov_len});
    }
  }
  destination_.offset += bytes;
  remaining_ -= bytes;
  if (bytes > 0) listener_.on_payload(data_.cccid, destination_.offset);
}

void TcpReceiver::copy_staged_payload() noexcept {
  const auto bytes = static_cast<std::uint32_t>(std::min<std::size_t>(staged().size(), remaining_));
  std::array<iovec, kMaxVectors> pieces;
  const std::size_t count = destination_.buffer->slice(destination_.offset, bytes, pieces);
  const std::byte* from = staged().data();
  for (const iovec& piece : std::span(pieces).first(count)) {
    std::memcpy(piece.iov_base, from, piece.iov_len);
    from += piece.iov_len;
  }
  erase_used_buffer(std::span(staging_).subspan(begin_, bytes));
  payload_arrived(bytes);
  begin_ += bytes;
}

std::optional<TransportError> TcpReceiver::parse() {
  bool need_more = false;
  while (!stopped_ && !need_more) {
    if (auto failure = step(need_more)) return failure;
  }
  return std::nullopt;
}

std::optional<TransportError> TcpReceiver::step(bool& need_more) {
  if (state_ == State::header) return parse_header(need_more);
  if (state_ == State::payload) {
    copy_staged_payload();
    need_more = remaining_ > 0;
    if (!need_more) state_ = State::data_digest;
    return std::nullopt;
  }
  need_more = rules_.framing.ddgst && staged().size() < nvme::kDigestBytes;
  return need_more ? std::nullopt : end_data();
}

std::optional<TransportError> TcpReceiver::parse_header(bool& need_more) {
  const nvme::ParseResult result = nvme::parse_pdu(staged(), rules_);
  if (result.kind == nvme::ParseResult::Kind::error) return header_error(result.error);
  need_more = result.kind == nvme::ParseResult::Kind::need_more;
  return need_more ? std::nullopt : dispatch(result.header);
}

// Describes a C2HTermReq. Before ICResp, the host has sent only the ICReq, so the field offset in
// request.fei() must refer to the ICReq.
TransportError TcpReceiver::termination_error(const nvme::TermReq& request) const {
  const auto status = static_cast<nvme::FatalStatus>(request.fes);
  std::string text = "the target terminated the connection: " + std::string(to_string(status));
  if (!initialized_ && status == nvme::kTlsRequired.status && request.fei() == nvme::kTlsRequired.info) {
    return {
        "the card requires TLS; configure its DH-HMAC-CHAP secret file", {}, DisconnectReason::tls_required};
  }
  if (!initialized_ && request.fei() == offsetof(nvme::IcReq, dgst)) {
    text += "; it does not support the requested header and data digests";
  }
  return TransportError{std::move(text), {}, DisconnectReason::terminated};
}

std::optional<TransportError> TcpReceiver::dispatch(const nvme::PduHeader& header) {
  using nvme::PduType;
  if (header.type == PduType::c2h_term_req) {
    return termination_error(nvme::read_wire<nvme::TermReq>(staged()));
  }
  if ((header.type == PduType::ic_resp) == initialized_) return out_of_sequence(header.type);
  if (header.type == PduType::c2h_data) return begin_data(header);
  std::optional<TransportError> failure;
  if (header.type == PduType::capsule_resp) {
    failure = listener_.on_response(nvme::read_wire<nvme::CapsuleResp>(staged()).cqe);
  } else if (header.type == PduType::r2t) {
    failure = listener_.on_r2t(nvme::read_wire<nvme::R2t>(staged()));
  } else {
    initialized_ = true;
    failure = listener_.on_ic_resp(nvme::read_wire<nvme::IcResp>(staged()));
  }
  if (!failure) begin_ += header.prefix;
  return failure;
}

std::optional<TransportError> TcpReceiver::begin_data(const nvme::PduHeader& header) {
  data_ = nvme::read_wire<nvme::DataPdu>(staged());
  if (data_.datal != header.data) {
    return header_error({nvme::FatalStatus::invalid_header_field, offsetof(nvme::DataPdu, datal)});
  }
  if (auto failure = listener_.on_c2h_data(data_, header.data, destination_)) return failure;
  begin_ += header.prefix;
  remaining_ = header.data;
  crc_ = Crc32c();
  state_ = State::payload;
  return std::nullopt;
}

// A data digest error leaves the framing intact, so it fails only the command (TCP 1.0, 3.3.1.1).
std::optional<TransportError> TcpReceiver::end_data() {
  bool digest_ok = true;
  if (rules_.framing.ddgst) {
    const auto received = load_le<std::uint32_t>(staged().data());
    digest_ok = nvme::verify_data_digest(received, crc_, data_.datal) != nvme::DataDigest::wrong;
    begin_ += nvme::kDigestBytes;
  }
  state_ = State::header;
  destination_ = {};
  return listener_.on_c2h_data_end(data_, digest_ok);
}

}  // namespace akv::transport
