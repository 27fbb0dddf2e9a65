#include "transport/tcp_queue_pair.hpp"

#include <linux/sockios.h>
#include <netinet/in.h>
#include <sys/epoll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <exception>

#include "base/socket_options.hpp"
#include "nvme/status.hpp"

namespace akv::transport {
namespace {

using nvme::FatalStatus;

constexpr std::uint32_t kMinLowWatermark = 64U << 10U;
constexpr std::uint32_t kMaxLowWatermark = 128U << 10U;

constexpr const char* kOtherKeyAdvice = "the card has another secret or NQN";
constexpr const char* kNoTlsAdvice =
    "the card has no TLS, because it has no secret, belongs to an earlier release, or is a hardware card "
    "without TLS; on a trusted network, set allow_plain_tcp";

TransportError protocol_error(std::string reason, FatalStatus status, std::size_t info = 0,
                              DisconnectReason cause = DisconnectReason::protocol) {
  return {"protocol violation by the target: " + std::move(reason),
          nvme::FatalError{status, static_cast<std::uint32_t>(info)}, cause};
}

TransportError unknown_command(std::uint16_t cid, std::size_t offset) {
  return protocol_error("no outstanding command has id " + std::to_string(cid),
                        FatalStatus::invalid_header_field, offset, DisconnectReason::wrong_id);
}

std::uint8_t requested_digests(const TcpQueuePairConfig& config) {
  const unsigned header = config.header_digest == DigestPolicy::off ? 0U : nvme::kDigestHeader;
  const unsigned data = config.data_digest == DigestPolicy::off ? 0U : nvme::kDigestData;
  return static_cast<std::uint8_t>(header | data);
}

std::uint32_t allowed_r2ts(const TcpQueuePairConfig& config) {
  return std::clamp<std::uint32_t>(config.max_r2ts, 1, R2tQueue::kCapacity);
}

}  // namespace

TcpQueuePair::TcpQueuePair(Reactor& reactor, const TcpQueuePairConfig& config, QueuePairListener& listener)
    : reactor_(reactor),
      config_(config),
      listener_(listener),
      requests_(std::clamp<std::uint32_t>(config.depth, 1, TcpRequestPool::kMaxRequests - 1)),
      sender_(*this, requests_.size() + 1),
      receiver_(*this, config.hpda) {}

TcpQueuePair::~TcpQueuePair() {
  close_socket();
}

void TcpQueuePair::start() {
  open_socket();
  if (state_ == State::closed) return;
  connect_timer_ = reactor_.call_after(config_.connect_timeout, [this] {
    connect_timer_ = 0;
    disconnect(
        {config_.address.text() + " did not respond within " +
             std::to_string(config_.connect_timeout.count()) + " ms",
         std::nullopt,
         state_ == State::connecting ? DisconnectReason::unreachable : DisconnectReason::handshake_timeout});
  });
}

void TcpQueuePair::open_socket() {
  const auto& address = config_.address;
  socket_.reset(::socket(address.family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, IPPROTO_TCP));
  if (!socket_) return disconnect(error_from_errno("socket", errno));
  set_card_socket_options(socket_.get());
  if (::connect(socket_.get(), address.get(), address.size()) != 0 && errno != EINPROGRESS) {
    return disconnect(error_from_errno("connect to " + address.text(), errno));
  }
  state_ = State::connecting;
  reactor_.add(socket_.get(), EPOLLOUT, *this);
}

void TcpQueuePair::on_events(std::uint32_t events) noexcept {
  socket_share_.apply(socket_.get());
  if (state_ == State::connecting) return finish_connect();
  if (state_ == State::securing) return continue_tls_handshake();
  if ((events & (EPOLLIN | EPOLLERR | EPOLLHUP)) != 0) {
    if (const auto failure = receiver_.receive(stream())) return fail(*failure);
    if (state_ == State::open) update_low_watermark();
  }
  flush();
}

// Sets SO_RCVLOWAT to half of the remaining payload, within limits. This cuts the number of reads but still
// overlaps copying with the transfer. Command timeouts detect a target that stalls below the watermark.
void TcpQueuePair::update_low_watermark() noexcept {
  const std::uint32_t half = receiver_.payload_remaining() / 2;
  set_low_watermark(half < kMinLowWatermark ? 1 : std::min(half, kMaxLowWatermark));
}

void TcpQueuePair::set_low_watermark(std::uint32_t bytes) noexcept {
  if (bytes == low_watermark_) return;
  const int wanted = static_cast<int>(bytes);
  if (::setsockopt(socket_.get(), SOL_SOCKET, SO_RCVLOWAT, &wanted, sizeof wanted) == 0)
    low_watermark_ = bytes;
}

void TcpQueuePair::finish_connect() noexcept {
  int error = 0;
  socklen_t size = sizeof error;
  ::getsockopt(socket_.get(), SOL_SOCKET, SO_ERROR, &error, &size);
  if (error != 0) return disconnect(error_from_errno("connect to " + config_.address.text(), error));
  reactor_.modify(socket_.get(), EPOLLIN);
  if (!uses_tls()) return send_ic_req();
  try {
    tls_ = std::make_unique<nvme::TlsStream>(socket_.get(), socket_share_, config_.psks[psk_index_]);
  } catch (const std::exception& failure) {
    return fail({failure.what(), std::nullopt, DisconnectReason::local});
  }
  state_ = State::securing;
  continue_tls_handshake();
}

void TcpQueuePair::continue_tls_handshake() noexcept {
  using Handshake = nvme::TlsStream::Handshake;
  const Handshake result = tls_->handshake();
  if (result == Handshake::done) return send_ic_req();
  if (result == Handshake::waiting) return watch_writable(tls_->has_output());
  const std::string failure = std::string("the TLS handshake failed (") + tls_->error() + "): ";
  if (result == Handshake::wrong_key && psk_refusal_.empty()) psk_refusal_ = failure + kOtherKeyAdvice;
  // A target may refuse an identity by closing the connection, without an alert.
  const bool may_be_refusal = result != Handshake::failed;
  if (may_be_refusal && psk_index_ + 1 < config_.psks.size()) return offer_next_psk();
  if (!psk_refusal_.empty()) return fail({psk_refusal_, std::nullopt, DisconnectReason::auth_failed});
  const std::string other_cause = may_be_refusal ? std::string(kOtherKeyAdvice) + ", or " : "";
  fail({failure + other_cause + kNoTlsAdvice, std::nullopt, DisconnectReason::tls_failed});
}

// Each key needs its own connection. OpenSSL puts only one external key into a ClientHello, and SPDK aborts
// the handshake at the first identity that it does not know.
void TcpQueuePair::offer_next_psk() noexcept {
  ++psk_index_;
  tls_.reset();
  reactor_.remove(socket_.get());
  socket_.reset();
  watching_writable_ = false;
  try {
    open_socket();
  } catch (const std::exception& failure) {
    fail({failure.what(), std::nullopt, DisconnectReason::local});
  }
}

void TcpQueuePair::send_ic_req() noexcept {
  state_ = State::initializing;
  nvme::IcReq request;
  request.hpda = config_.hpda;
  request.dgst = requested_digests(config_);
  request.maxr2t = allowed_r2ts(config_) - 1;
  handshake_.prepare_handshake(request);
  handshake_.owner = TcpRequestPool::kMaxRequests;
  sender_.push(handshake_);
  flush();
}

TcpQueuePair::MaybeError TcpQueuePair::on_ic_resp(const nvme::IcResp& response) {
  const auto bad = [](std::string what, std::size_t offset) {
    return protocol_error("ICResp with " + std::move(what), FatalStatus::unsupported_parameter, offset);
  };
  if (response.pfv != 0) return bad("PFV " + std::to_string(response.pfv), offsetof(nvme::IcResp, pfv));
  if (response.cpda > nvme::kPdaMax) {
    return bad("CPDA " + std::to_string(response.cpda), offsetof(nvme::IcResp, cpda));
  }
  if (response.maxh2cdata < nvme::kMinMaxH2cData || response.maxh2cdata % 4 != 0) {
    return bad("MAXH2CDATA " + std::to_string(response.maxh2cdata), offsetof(nvme::IcResp, maxh2cdata));
  }
  if ((response.dgst & ~requested_digests(config_)) != 0) {
    return bad("digests that were not requested", offsetof(nvme::IcResp, dgst));
  }
  framing_ = {(response.dgst & nvme::kDigestHeader) != 0, (response.dgst & nvme::kDigestData) != 0,
              response.cpda};
  if ((config_.header_digest == DigestPolicy::require && !framing_.hdgst) ||
      (config_.data_digest == DigestPolicy::require && !framing_.ddgst)) {
    return TransportError{"the target did not enable a required digest"};
  }
  max_h2c_ = response.maxh2cdata;
  // Linux nvmet 6.1 checks each H2CData digest against the whole transfer. With data digests, split a
  // transfer only where MAXH2CDATA requires it.
  if (!framing_.ddgst) {
    max_h2c_ = std::min(max_h2c_, std::max(config_.h2c_bytes & ~3U, nvme::kMinMaxH2cData));
  }
  receiver_.use_digests(framing_.hdgst, framing_.ddgst);
  reactor_.cancel(std::exchange(connect_timer_, 0));
  state_ = State::open;
  listener_.on_open();
  return std::nullopt;
}

bool TcpQueuePair::submit(const Command& command, std::uint32_t tag) noexcept {
  if (state_ != State::open || requests_.full()) return false;
  TcpRequest& req = requests_.allocate();
  if (!req.data.assign(command.data)) {
    requests_.release(req);
    return false;
  }
  req.tag = tag;
  if (req.data.bytes() > 0) req.direction = command.direction;
  req.in_capsule = req.direction == Direction::host_to_controller &&
                   (command.must_be_in_capsule || in_capsule(req.data.bytes()));
  push_capsule(req, command.sqe);
  return true;
}

std::optional<std::uint16_t> TcpQueuePair::command_id(std::uint32_t tag) const noexcept {
  const TcpRequest* const req = requests_.find_tag(tag);
  return req == nullptr ? std::nullopt : std::optional(req->cid);
}

void TcpQueuePair::push_capsule(TcpRequest& req, nvme::Sqe sqe) noexcept {
  const std::uint32_t bytes = req.direction == Direction::none ? 0 : req.data.bytes();
  sqe.flags = nvme::kFlagSgl;
  sqe.cid = req.cid;
  sqe.sgl = req.in_capsule ? nvme::in_capsule_sgl(bytes) : nvme::transport_sgl(bytes);
  nvme::CapsuleCmd capsule;
  capsule.sqe = sqe;
  req.out.prepare(capsule, req.data, 0, req.in_capsule ? bytes : 0, framing_);
  req.queued = true;
  sender_.push(req.out);
}

// Queues the next H2CData PDU for the oldest outstanding R2T.
void TcpQueuePair::push_data(TcpRequest& req) noexcept {
  const PendingR2t& r2t = req.r2ts.front();
  const std::uint32_t bytes = std::min(max_h2c_, r2t.end - req.h2c_bytes);
  nvme::DataPdu pdu;
  pdu.cccid = req.cid;
  pdu.ttag = r2t.ttag;
  pdu.datao = req.h2c_bytes;
  pdu.datal = bytes;
  if (req.h2c_bytes + bytes == r2t.end) pdu.common.flags = nvme::kPduLast;
  req.out.prepare(pdu, req.data, req.h2c_bytes, bytes, framing_);
  req.h2c_bytes += bytes;
  req.queued = true;
  sender_.push(req.out);
}

void TcpQueuePair::on_sent(OutgoingPdu& pdu) noexcept {
  if (pdu.owner == TcpRequestPool::kMaxRequests) return;
  TcpRequest& req = requests_[pdu.owner];
  req.queued = false;
  req.capsule_sent = true;
  if (req.completion_deferred) return complete(req);
  if (req.r2ts.count() > 0 && req.r2ts.front().end == req.h2c_bytes) req.r2ts.pop();
  if (req.r2ts.count() > 0) push_data(req);
}

TcpQueuePair::MaybeError TcpQueuePair::on_response(const nvme::Cqe& cqe) {
  TcpRequest* const req = requests_.find(cqe.cid);
  if (req == nullptr || req->completion_deferred) {
    return unknown_command(cqe.cid, sizeof(nvme::CommonHeader) + offsetof(nvme::Cqe, cid));
  }
  if (!req->capsule_sent)
    return protocol_error("response to a command not sent yet", FatalStatus::sequence_error);
  req->response = {.cqe = cqe, .received = req->received};
  if (req->queued) {
    // A queued or partly sent PDU still references the buffer. Complete the command from on_sent().
    req->completion_deferred = true;
    req->out.cancelled = true;
    return std::nullopt;
  }
  complete(*req);
  return std::nullopt;
}

// A data digest error turns success into Transient Transport Error (TCP 1.0, 3.3.1.1).
void TcpQueuePair::complete(TcpRequest& req) noexcept {
  Response response = req.response;
  response.wrong_digest = req.wrong_digest;
  if (req.wrong_digest && response.cqe.status() == nvme::kSuccess) {
    response.cqe.set_status(nvme::kTransientTransportError);
  }
  const std::uint32_t tag = req.tag;
  requests_.release(req);
  listener_.on_response(tag, response);
}

TcpQueuePair::MaybeError TcpQueuePair::on_r2t(const nvme::R2t& r2t) {
  TcpRequest* const req = requests_.find(r2t.cccid);
  if (req == nullptr) return unknown_command(r2t.cccid, offsetof(nvme::R2t, cccid));
  if (req->direction != Direction::host_to_controller || req->in_capsule || !req->capsule_sent ||
      req->completion_deferred) {
    return protocol_error("R2T for a command that has no data to send", FatalStatus::sequence_error);
  }
  if (req->r2ts.count() == allowed_r2ts(config_)) {
    return protocol_error("outstanding R2Ts exceed MAXR2T", FatalStatus::data_limit_exceeded);
  }
  if (r2t.r2to != req->r2t_bytes) {
    return protocol_error("R2T out of order", FatalStatus::invalid_header_field, offsetof(nvme::R2t, r2to));
  }
  if (r2t.r2tl == 0 || r2t.r2tl > req->data.bytes() - req->r2t_bytes) {
    return protocol_error("R2T beyond the command's data", FatalStatus::data_out_of_range,
                          offsetof(nvme::R2t, r2tl), DisconnectReason::wrong_length);
  }
  req->r2t_bytes += r2t.r2tl;
  req->r2ts.push({.end = req->r2t_bytes, .ttag = r2t.ttag});
  if (!req->queued) push_data(*req);
  return std::nullopt;
}

TcpQueuePair::MaybeError TcpQueuePair::on_c2h_data(const nvme::DataPdu& pdu, std::uint32_t bytes,
                                                   PayloadDestination& destination) {
  TcpRequest* const req = requests_.find(pdu.cccid);
  if (req == nullptr) return unknown_command(pdu.cccid, offsetof(nvme::DataPdu, cccid));
  if (req->direction != Direction::controller_to_host || !req->capsule_sent || req->data_ended) {
    return protocol_error("C2HData for a command that expects none", FatalStatus::sequence_error);
  }
  if (pdu.datao != req->received) {
    return protocol_error("C2HData out of order", FatalStatus::invalid_header_field,
                          offsetof(nvme::DataPdu, datao));
  }
  if (bytes > req->data.bytes() - req->received) {
    return protocol_error("C2HData beyond the command's buffer", FatalStatus::data_out_of_range,
                          offsetof(nvme::DataPdu, datal), DisconnectReason::wrong_length);
  }
  destination = {&req->data, req->received};
  return std::nullopt;
}

void TcpQueuePair::on_payload(std::uint16_t cid, std::uint32_t end) noexcept {
  if (const TcpRequest* const req = requests_.find(cid)) listener_.on_data_received(req->tag, end);
}

TcpQueuePair::MaybeError TcpQueuePair::on_c2h_data_end(const nvme::DataPdu& pdu, bool digest_ok) {
  TcpRequest* const req = requests_.find(pdu.cccid);
  if (req == nullptr) return unknown_command(pdu.cccid, offsetof(nvme::DataPdu, cccid));
  req->received += pdu.datal;
  if (!digest_ok) req->wrong_digest = true;
  req->data_ended = (pdu.common.flags & nvme::kPduLast) != 0;
  if ((pdu.common.flags & nvme::kPduDataSuccess) == 0) return std::nullopt;
  req->response = {.cqe = {.cid = req->cid}, .received = req->received, .synthetic = true};
  complete(*req);
  return std::nullopt;
}

void TcpQueuePair::flush() noexcept {
  if (state_ != State::open && state_ != State::initializing) return;
  bool blocked = false;
  const auto failure = sender_.flush(stream(), blocked);
  if (failure) return fail(*failure);
  if (state_ != State::closed) watch_writable(blocked);
}

void TcpQueuePair::watch_writable(bool writable) noexcept {
  if (watching_writable_ == writable) return;
  watching_writable_ = writable;
  reactor_.modify(socket_.get(), writable ? EPOLLIN | EPOLLOUT : EPOLLIN);
}

void TcpQueuePair::fail(const TransportError& failure) noexcept {
  if (state_ == State::closed) return;
  if (failure.fatal && !sender_.mid_pdu()) send_term_req(*failure.fatal);
  std::string reason = failure.reason;
  if (failure.cause == DisconnectReason::tls_failed && tls_ && state_ != State::securing)
    reason = std::string("TLS failed (") + tls_->error() + "): something on the network alters the traffic";
  disconnect({config_.address.text() + ": " + reason, std::nullopt, failure.cause});
}

// Sends H2CTermReq. A failure to send is ignored, because the connection closes either way.
void TcpQueuePair::send_term_req(const nvme::FatalError& error) noexcept {
  const auto header = receiver_.offending_header();
  nvme::TermReq request;
  request.common.type = static_cast<std::uint8_t>(nvme::PduType::h2c_term_req);
  request.common.plen = static_cast<std::uint32_t>(sizeof request + header.size());
  request.fes = static_cast<std::uint16_t>(error.status);
  request.fei_low = static_cast<std::uint16_t>(error.info);
  request.fei_high = static_cast<std::uint16_t>(error.info >> 16U);
  std::array<std::byte, sizeof request + nvme::kTermDataMax> bytes;
  nvme::write_wire(std::span(bytes), request);
  std::ranges::copy(header, bytes.begin() + sizeof request);
  const iovec vector{bytes.data(), request.common.plen};
  [[maybe_unused]] const auto sent = stream().send(std::span(&vector, 1));
}

void TcpQueuePair::close_socket() noexcept {
  receiver_.stop();
  sender_.stop();
  reactor_.cancel(std::exchange(connect_timer_, 0));
  if (!socket_) return;
  reactor_.remove(socket_.get());
  socket_.reset();
}

// Resets the connection if it has unacknowledged data. Otherwise the kernel would keep the data, and deliver
// an abandoned Store when the link recovers.
void TcpQueuePair::close(const std::string& reason) noexcept {
  int unacknowledged = 0;
  const linger reset{.l_onoff = 1, .l_linger = 0};
  if (socket_ && ::ioctl(socket_.get(), SIOCOUTQ, &unacknowledged) == 0 && unacknowledged > 0)
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
  disconnect({reason, std::nullopt, DisconnectReason::requested});
}

void TcpQueuePair::disconnect(const TransportError& failure) noexcept {
  if (state_ == State::closed) return;
  state_ = State::closed;
  close_socket();
  listener_.on_closed(failure.cause, failure.reason);
}

std::shared_ptr<QueuePair> make_tcp_queue_pair(Reactor& reactor, const TcpQueuePairConfig& config,
                                               QueuePairListener& listener) {
  return std::make_shared<TcpQueuePair>(reactor, config, listener);
}

}  // namespace akv::transport
