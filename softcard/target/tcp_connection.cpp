#include "softcard/target/tcp_connection.hpp"

#include <poll.h>
#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <new>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "base/socket_options.hpp"
#include "nvme/identify.hpp"
#include "softcard/target/commands.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

constexpr int kReadsPerEvent = 8;
// Allows one data PDU and one completion PDU for each entry of a full queue.
constexpr std::size_t kMaxUnsentPdus = 2 * std::size_t{kMaxQueueEntries};
// A larger value is sent as several PDUs. On a slow link, a lookup's completion would otherwise wait so long
// for the whole value that the lookup would time out.
constexpr std::size_t kMaxC2hDataBytes = std::size_t{2} << 20U;
constexpr auto kTerminationTimeout = std::chrono::seconds(1);

// Offsets of PDU header fields, by which a C2HTermReq identifies an invalid field.
constexpr std::size_t kPfvOffset = 8;
constexpr std::size_t kHpdaOffset = 10;
constexpr std::size_t kDgstOffset = 11;
constexpr std::size_t kCccidOffset = 8;
constexpr std::size_t kTtagOffset = 10;
constexpr std::size_t kDataoOffset = 12;
constexpr std::size_t kDatalOffset = 16;

}  // namespace

TcpConnection::TcpConnection(Target& target, std::uint64_t id, std::shared_ptr<Peer> peer, UniqueFd socket)
    : Connection(target, id, std::move(peer)),
      socket_(std::move(socket)),
      interest_(EPOLLIN),
      rules_{.role = nvme::Role::controller,
             .framing = {},
             .max_capsule_data = kAdminInCapsuleBytes,
             .max_data = kMaxH2cDataBytes} {
  join_reactor();
}

void TcpConnection::join_reactor() {
  reactor().add(socket_.get(), interest_, *this);
}

TcpConnection::~TcpConnection() {
  close("destroyed");
}

TransportLimits TcpConnection::limits() const noexcept {
  return {.sgls = nvme::kSglsSupported | nvme::kSglsInCapsuleOffset | nvme::kSglsTransport,
          .in_capsule_bytes = target().config().in_capsule_bytes,
          .mdts = target().mdts()};
}

void TcpConnection::on_events(std::uint32_t events) noexcept {
  try {
    handle_events(events);
  } catch (const std::bad_alloc&) {
    close("out of memory");
  }
}

void TcpConnection::handle_events(std::uint32_t events) {
  if ((events & EPOLLERR) != 0) return close("connection reset");
  socket_share_.apply(socket_.get());
  if ((events & (EPOLLIN | EPOLLHUP)) != 0) {
    if (phase() == Phase::terminating) {
      drain();
    } else {
      receive();
    }
  }
  flush();
}

// Runs the TLS handshake, if the host starts one. Returns true once the stream carries PDUs.
bool TcpConnection::secure() {
  if (target().config().secrets.hosts.empty()) return true;
  paused_ = must_pause(/*resuming=*/false);
  if (paused_) return false;
  if (!tls_ && !start_tls_if_offered()) return false;
  return !tls_ || continue_tls_handshake();
}

// Returns true once the first byte has shown whether the host uses TLS.
bool TcpConnection::start_tls_if_offered() {
  std::byte first{};
  if (::recv(socket_.get(), &first, 1, MSG_PEEK | MSG_DONTWAIT) < 0 && errno == EAGAIN) return false;
  if (first != nvme::TlsStream::kHandshakeRecord) return true;
  const CardConfig& config = target().config();
  try {
    std::vector<nvme::ConfiguredPsk> psks(config.secrets.hosts.begin(), config.secrets.hosts.end());
    tls_ = std::make_unique<nvme::TlsStream>(socket_.get(), socket_share_, std::move(psks), config.nqn);
  } catch (const std::runtime_error& error) {
    fail_tls(error.what());
  }
  return is_open();
}

// Returns true once the handshake has succeeded.
bool TcpConnection::continue_tls_handshake() {
  using Handshake = nvme::TlsStream::Handshake;
  const auto started = Clock::now();
  const Handshake result = tls_->handshake();
  const std::chrono::nanoseconds time = Clock::now() - started;
  // charge_handshake() also exempts the connection from further waits for the quota, which only a key
  // exchange in progress deserves.
  if (tls_->has_agreed_on_key()) {
    charge_handshake(time);
  } else {
    peer().handshake_time.charge(static_cast<std::uint64_t>(time.count()));
  }
  if (result == Handshake::done || result == Handshake::waiting) return result == Handshake::done;
  fail_tls(tls_->error());
  return false;
}

void TcpConnection::fail_tls(const char* error) {
  const std::string reason = std::string("TLS failed: ") + error;
  target().count_authentication_failure(*this, reason);
  close(reason);
}

bool TcpConnection::requires_tls() const noexcept {
  const CardConfig& config = target().config();
  return !config.secrets.hosts.empty() && !config.allow_plain_tcp && !peer().is_local;
}

void TcpConnection::receive() {
  carries_pdus_ = carries_pdus_ || secure();
  if (!carries_pdus_) return;
  for (int reads = 0; (reads < kReadsPerEvent || stream().has_input()) && is_open() && !paused_; ++reads) {
    const auto result = rx_.read(stream());
    if (result == Receiver::Read::would_block) break;
    if (result == Receiver::Read::end) return close("closed by the host");
    if (result == Receiver::Read::failed)
      return tls_ && errno == EBADMSG ? fail_tls(tls_->error()) : close("connection reset");
    process();
    if (result == Receiver::Read::drained) break;
  }
  if (is_open()) update_pdu_deadline(reactor().now());
}

void TcpConnection::flush() {
  if (phase() == Phase::terminating) paused_ = false;  // input must be drained
  while (phase() != Phase::closed) {
    if (tx_.flush(stream()) == TxQueue::Result::failed) return close("connection reset");
    continue_responses();
    account();
    if (!paused_ || must_pause(/*resuming=*/true)) break;
    paused_ = false;
    process();  // already buffered commands will not trigger EPOLLIN
    if (carries_pdus_ && stream().has_input()) receive();
    if (capsule_waits_) break;
  }
  if (phase() == Phase::terminating && !has_output()) ::shutdown(socket_.get(), SHUT_WR);
  if (phase() != Phase::closed) update_interest();
}

void TcpConnection::update_interest() {
  const std::uint32_t wanted = (paused_ ? 0U : EPOLLIN) | (has_output() ? EPOLLOUT : 0U);
  if (wanted != interest_) reactor().modify(socket_.get(), wanted);
  interest_ = wanted;
}

// Handles a fatal transport error: sends C2HTermReq with the offending header (TCP 1.0, 3.6.2.5), then shuts
// down.
void TcpConnection::terminate(const nvme::FatalError& error, std::span<const std::byte> header) {
  target().count_fatal_error(*this, nvme::to_string(error.status), error.info);
  nvme::TermReq pdu;
  pdu.fes = static_cast<std::uint16_t>(error.status);
  pdu.fei_low = static_cast<std::uint16_t>(error.info);
  pdu.fei_high = static_cast<std::uint16_t>(error.info >> 16U);
  Payload payload;
  const auto bytes = std::min(header.size(), nvme::kTermDataMax);
  if (bytes > 0) {
    auto copy = allocate_bytes(bytes);
    std::memcpy(copy.get(), header.data(), bytes);
    payload.bytes = {copy.get(), bytes};
    payload.owner = std::move(copy);
  }
  tx_.push(pdu, {}, std::move(payload));
  begin_termination(kTerminationTimeout);
}

// Discards input. Closing with unread data would send a reset, and the host could lose the C2HTermReq.
void TcpConnection::drain() {
  std::array<std::byte, 16384> ignored;
  for (int reads = 0; reads < kReadsPerEvent; ++reads) {
    const auto bytes_read = ::recv(socket_.get(), ignored.data(), ignored.size(), MSG_DONTWAIT);
    if (bytes_read == 0) return close("terminated");
    if (bytes_read < 0) return;
    erase_used_buffer(ignored);
  }
}

void TcpConnection::update_pdu_deadline(TimePoint now) {
  if (!rx_.partial() || paused_) {
    pdu_deadline_.reset();
  } else if (!pdu_deadline_) {
    pdu_deadline_ = now + target().config().stall_timeout;
  }
}

void TcpConnection::check_transport_deadlines(TimePoint now) {
  rx_.erase_consumed();
  if (pdu_deadline_ && now > *pdu_deadline_) return close("timed out receiving a PDU");
  if (!has_output()) {
    tx_deadline_.reset();
  } else if (!tx_deadline_ || tx_.sent() != tx_sent_) {
    tx_sent_ = tx_.sent();
    tx_deadline_ = now + transfer_timeout(tx_.head_bytes());
  } else if (now > *tx_deadline_) {
    close("timed out sending: the host is not reading");
  }
}

// A paused connection does not read its socket, so missing input then does not count as waiting for the host.
bool TcpConnection::waits_for_host() const noexcept {
  return has_output() || (!paused_ && (rx_.expecting_data() || has_transfers()));
}

std::uint64_t TcpConnection::moved_bytes() const noexcept {
  return tcp_link_stats(socket_.get()).bytes;
}

bool TcpConnection::must_pause(bool resuming) {
  const bool pause = tx_.size() > kMaxUnsentPdus || must_wait(resuming);
  if (pause && capsule_waits_) cancel_capsule();
  return pause;
}

void TcpConnection::process() {
  while (is_open() && !paused_) {
    account();
    paused_ = !rx_.expecting_data() && must_pause(/*resuming=*/false);
    if (paused_ || !process_one()) return;
    pdu_deadline_.reset();
  }
}

// Processes one PDU header or payload. Returns true if it made progress.
bool TcpConnection::process_one() {
  if (rx_.expecting_data()) {
    if (!rx_.advance_data()) return false;
    end_data();
    return true;
  }
  if (qid() != 0) rules_.max_capsule_data = target().config().in_capsule_bytes;
  const auto bytes = rx_.buffered();
  const auto result = nvme::parse_pdu(bytes, rules_);
  switch (result.kind) {
    case nvme::ParseResult::Kind::need_more:
      return false;
    case nvme::ParseResult::Kind::error:
      terminate(result.error, bytes);
      return false;
    case nvme::ParseResult::Kind::header:
      handle_pdu(result.header);
      return true;
  }
  return false;
}

void TcpConnection::handle_pdu(const nvme::PduHeader& header) {
  const bool first = !initialized_;
  if (first != (header.type == nvme::PduType::ic_req) && header.type != nvme::PduType::h2c_term_req) {
    return terminate({nvme::FatalStatus::sequence_error, 0}, rx_.buffered());
  }
  switch (header.type) {
    case nvme::PduType::ic_req:
      return initialize(header);
    case nvme::PduType::capsule_cmd:
      return begin_capsule(header);
    case nvme::PduType::h2c_data:
      return begin_h2c_data(header);
    default:  // h2c_term_req; parse_pdu() rejects all other types
      return close("terminated by the host");
  }
}

// Validates ICReq and sends ICResp (TCP 1.0, 3.6.2.2 and 3.6.2.3).
void TcpConnection::initialize(const nvme::PduHeader& header) {
  const auto request = nvme::read_wire<nvme::IcReq>(rx_.buffered());
  const auto unsupported = [this](std::size_t offset) {
    terminate({nvme::FatalStatus::unsupported_parameter, static_cast<std::uint32_t>(offset)}, rx_.buffered());
  };
  if (!tls_ && requires_tls()) {
    target().count_authentication_failure(*this,
                                          "the host does not use TLS, and --allow-plain-tcp is not set");
    return terminate(nvme::kTlsRequired, rx_.buffered());
  }
  if (request.pfv != 0) return unsupported(kPfvOffset);
  if (request.hpda > nvme::kPdaMax) {
    return terminate({nvme::FatalStatus::invalid_header_field, kHpdaOffset}, rx_.buffered());
  }
  constexpr unsigned both = nvme::kDigestHeader | nvme::kDigestData;
  const auto digests = static_cast<std::uint8_t>(request.dgst & both);
  if (target().config().require_digests && digests != both) return unsupported(kDgstOffset);
  rx_.consume(header.plen);

  nvme::IcResp response;
  response.dgst = digests;
  response.maxh2cdata = kMaxH2cDataBytes;
  tx_.push(response, {});
  rules_.framing = {.hdgst = (digests & nvme::kDigestHeader) != 0,
                    .ddgst = (digests & nvme::kDigestData) != 0};
  send_framing_ = rules_.framing;
  send_framing_.pda = request.hpda;
  initialized_ = true;
}

// Starts receiving a command capsule. Only Store and Fabrics commands use in-capsule data, so the data of
// other commands is discarded without allocating memory.
void TcpConnection::begin_capsule(const nvme::PduHeader& header) {
  const auto sqe = nvme::read_wire<nvme::CapsuleCmd>(rx_.buffered()).sqe;
  const bool is_io = qid() != 0 && established();
  const bool has_value = is_io && header.data > 0 && is_valid_in_capsule_store(target(), sqe, header.data);
  const bool is_fabrics = sqe.opcode == nvme::kFabricsOpcode && header.data <= kAdminInCapsuleBytes;
  request_ = {.sqe = sqe, .data = {}, .data_bytes = header.data};
  if (has_value) {
    request_.reservation = reserve_capsule(header.data);
    capsule_waits_ = request_.reservation == nullptr;
    paused_ = capsule_waits_;
    if (paused_) return;
  }
  rx_.consume(header.prefix);
  advance_sq_head();
  if (header.data == 0) return execute(std::exchange(request_, {}));
  if (!has_value && !is_fabrics) return rx_.skip_data(header.data, header.has_ddgst);
  request_.data = target().store().allocate(header.data);
  rx_.expect_data({request_.data.get(), header.data}, header.has_ddgst);
}

void TcpConnection::begin_h2c_data(const nvme::PduHeader& header) {
  const auto pdu = nvme::read_wire<nvme::DataPdu>(rx_.buffered());
  const auto reject = [this](nvme::FatalStatus status, std::size_t offset) {
    terminate({status, static_cast<std::uint32_t>(offset)}, rx_.buffered());
  };
  auto* const transfer = find_transfer(pdu.ttag);
  if (transfer == nullptr) return reject(nvme::FatalStatus::invalid_header_field, kTtagOffset);
  if (transfer->cid != pdu.cccid) return reject(nvme::FatalStatus::invalid_header_field, kCccidOffset);
  if (pdu.datal != header.data) return reject(nvme::FatalStatus::invalid_header_field, kDatalOffset);
  const auto remaining = transfer->command.size - transfer->received;
  if (pdu.datao != transfer->received || pdu.datal > remaining) {
    return reject(nvme::FatalStatus::data_out_of_range, kDataoOffset);
  }
  if (header.flag(nvme::kPduLast) != (pdu.datal == remaining))
    return reject(nvme::FatalStatus::invalid_header_field, 1);
  rx_.consume(header.prefix);
  h2c_tag_ = pdu.ttag;
  h2c_bytes_ = pdu.datal;
  // Only a card with drives needs the value's checksum, which is cheapest while the data is in the CPU cache.
  if (transfer->received == 0 && !target().config().files.empty()) transfer->crc.emplace();
  rx_.expect_data({transfer->bytes.get() + transfer->received, pdu.datal}, header.has_ddgst, transfer->crc);
}

void TcpConnection::end_data() {
  if (h2c_tag_) return end_h2c_data(*std::exchange(h2c_tag_, std::nullopt));
  const auto request = std::exchange(request_, {});
  // A data digest error is non-fatal and fails only its command.
  if (!check_data_digest()) return respond(request.sqe.cid, nvme::kTransientTransportError);
  execute(request);
}

// Returns true if the received data matches its digest. If the host padded the data for the digest, as SPDK
// does, the card pads its own digests from now on.
bool TcpConnection::check_data_digest() {
  if (rx_.digest() == nvme::DataDigest::padded) tx_.pad_digests();
  return rx_.digest() != nvme::DataDigest::wrong;
}

void TcpConnection::end_h2c_data(std::uint16_t tag) {
  auto* const transfer = find_transfer(tag);
  transfer->received += h2c_bytes_;
  transfer->crc = rx_.value_crc();
  transfer->digest_failed |= !check_data_digest();
  if (transfer->received < transfer->command.size) return;
  finish_transfer(tag);
}

void TcpConnection::send(Response response) {
  send_from(0, std::move(response));
  account();
}

// Queues one PDU of the response's data, starting at `offset`, and queues the completion after the last PDU.
// The C2HData SUCCESS flag could replace the completion, but Retrieve needs the completion's DW0 to return
// the value's size.
void TcpConnection::send_from(std::size_t offset, Response response) {
  const std::size_t end = std::min(offset + kMaxC2hDataBytes, response.data.bytes.size());
  const bool is_last = end == response.data.bytes.size();
  if (end > offset) {
    nvme::DataPdu pdu;
    pdu.common.type = static_cast<std::uint8_t>(nvme::PduType::c2h_data);
    if (is_last) pdu.common.flags = nvme::kPduLast;
    pdu.cccid = response.cqe.cid;
    pdu.datao = static_cast<std::uint32_t>(offset);
    pdu.datal = static_cast<std::uint32_t>(end - offset);
    Payload part = response.data;
    part.memory = response.data.held();
    part.bytes = part.bytes.subspan(offset, end - offset);
    tx_.push(pdu, send_framing_, std::move(part));
    if (response.bad_digest) tx_.corrupt_last_digest();
  }
  if (!is_last) return partly_sent_.push_back({std::move(response), end, tx_.sent() + tx_.size()});
  // Other completions may have overtaken this one, and the queue's head must not move backwards.
  if (offset > 0) response.cqe.sqhd = sq_head();
  tx_.push(nvme::CapsuleResp{.cqe = response.cqe}, send_framing_);
}

// Queues the next PDU of each response whose previous PDU has been sent.
void TcpConnection::continue_responses() {
  while (is_open() && !partly_sent_.empty() && partly_sent_.front().pdu_number <= tx_.sent()) {
    PartlySent next = std::move(partly_sent_.front());
    partly_sent_.pop_front();
    send_from(next.offset, std::move(next.response));
  }
}

void TcpConnection::fetch_value(std::uint16_t tag, const Transfer& transfer) {
  nvme::R2t pdu;
  pdu.cccid = transfer.cid;
  pdu.ttag = tag;
  pdu.r2tl = transfer.command.size;
  tx_.push(pdu, send_framing_);
}

void TcpConnection::on_queue_overrun() {
  terminate({nvme::FatalStatus::sequence_error, 0}, {});
}

void TcpConnection::drop() {
  resets_ = true;
  Connection::drop();
}

bool TcpConnection::host_has_disconnected() const noexcept {
  pollfd socket{.fd = socket_.get(), .events = POLLRDHUP, .revents = 0};
  return ::poll(&socket, 1, 0) > 0;
}

void TcpConnection::close_transport() noexcept {
  leave_reactor();
  request_ = {};
  if (!resets_) ::shutdown(socket_.get(), SHUT_WR);  // avoids a reset; see listen_tcp_alone()
  socket_.reset();
}

}  // namespace akv::softcard
