#include "transport/local_queue_pair.hpp"

#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <bit>
#include <cerrno>
#include <cstring>
#include <system_error>
#include <utility>

#include "base/disposal.hpp"
#include "base/erasure.hpp"
#include "drive/local_socket.hpp"
#include "nvme/kv.hpp"
#include "nvme/value_age.hpp"
#include "nvme/wire.hpp"

namespace akv::transport {
namespace {

using nvme::kDriveBlockBytes;
using nvme::kValuePrefixBytes;
using nvme::LocalReads;

// Delay before return_parts() retries a send that failed, as it does when the card is not reading its socket.
constexpr std::chrono::milliseconds kReturnPause{10};
// Limit on a queue's local writes in flight, each of which needs a descriptor.
constexpr std::size_t kMaxLocalWrites = 64;

void copy_to_front(const IovecList& data, std::span<const std::byte> bytes) noexcept {
  std::array<iovec, kMaxVectors> pieces{};
  const std::size_t count = data.slice(0, static_cast<std::uint32_t>(bytes.size()), pieces);
  for (const iovec& piece : std::span(pieces).first(count)) {
    std::memcpy(piece.iov_base, bytes.data(), piece.iov_len);
    bytes = bytes.subspan(piece.iov_len);
  }
}

// Returns the whole, aligned drive blocks within `buffer`, which must be at least one block long.
std::span<std::byte> aligned_part(std::span<std::byte> buffer) noexcept {
  const std::size_t gap = -reinterpret_cast<std::uintptr_t>(buffer.data()) % kDriveBlockBytes;
  return buffer.subspan(gap, (buffer.size() - gap) / kDriveBlockBytes * kDriveBlockBytes);
}

}  // namespace

// A local read in flight. A drive transfers only whole blocks into aligned memory, so the payload's start is
// read into `aligned_part(payload)`, and its rest into `last_blocks`. The value's prefix is at the end of
// `first_block`.
struct LocalQueuePair::Read {
  struct Part {
    Read* read;
    DriveIo io;
  };

  ~Read() {
    erase_used_buffer(first_block);
    erase_used_buffer(last_blocks);
  }

  alignas(kDriveBlockBytes) std::array<std::byte, kDriveBlockBytes> first_block;
  std::array<std::byte, std::size_t{2} * kDriveBlockBytes> last_blocks;
  std::span<std::byte> payload;  // the caller's memory for the value without its prefix
  std::uint32_t tag{0};
  Asked command;
  nvme::RecordPlace place;
  std::chrono::milliseconds age{0};
  std::vector<Part> parts;
  std::size_t completed_parts{0};
  bool failed{false};
  std::function<void()> after_close;
};

bool is_aligned_for_drives(std::span<const iovec> data) noexcept {
  IovecList list;
  if (!list.assign(data) || list.bytes() <= kValuePrefixBytes) return false;
  std::array<iovec, 2> rest{};
  return list.slice(kValuePrefixBytes, list.bytes() - kValuePrefixBytes, rest) == 1 &&
         reinterpret_cast<std::uintptr_t>(rest[0].iov_base) % kLocalReadAlignment == 0;
}

LocalQueuePair::LocalQueuePair(Reactor& reactor, int fence, QueuePairListener& listener,
                               const TransportFactory& make_transport)
    : reactor_(reactor), fence_(fence), listener_(listener), transport_(make_transport(*this)) {}

LocalQueuePair::~LocalQueuePair() {
  watch(-1);
  if (retry_timer_ != 0) reactor_.cancel(retry_timer_);
  if (reader_) destroy_in_background(std::move(reader_));
}

void LocalQueuePair::watch(int fd) {
  if (watched_ >= 0) reactor_.remove(std::exchange(watched_, -1));
  if (fd < 0) return;
  reactor_.add(fd, EPOLLIN, *this);
  watched_ = fd;
}

void LocalQueuePair::request_drives(const nvme::LocalOffer& offer, std::uint16_t cntlid, std::uint16_t qid,
                                    std::function<void(LocalReads)> report) {
  offer_ = offer;
  request_ = {
      .host_proof = offer.host_proof, .cntlid = cntlid, .qid = transport_->driver_qid().value_or(qid)};
  report_ = std::move(report);
  send_request();
}

void LocalQueuePair::send_request() {
  socket_ = connect_local(offer_.socket);
  // ECONNREFUSED means that the card's Unix socket does not exist on this host, so the card is remote. A
  // remote card offers local reads if a proxy on the card's host makes the gateway look local.
  if (!socket_) return on_answer(errno == ECONNREFUSED ? LocalReads::remote : LocalReads::refused);
  if (!send_message(socket_.get(), nvme::wire_bytes(request_))) return on_answer(LocalReads::refused);
  watch(socket_.get());
}

// Reports the outcome of a request for the drives, and retries after a refusal. The cause may be temporary:
// the gateway or the card was short of resources, or the card was flooded with connections.
void LocalQueuePair::on_answer(LocalReads outcome) {
  report_(outcome);
  if (outcome != LocalReads::refused) return;
  retry_timer_ = reactor_.call_after(backoff_.next(), [this] {
    retry_timer_ = 0;
    send_request();
  });
}

LocalReads LocalQueuePair::receive_drives() {
  watch(-1);
  nvme::DriveGrant grant;
  const auto buffer = std::as_writable_bytes(std::span(&grant, 1));
  ReceivedMessage message = receive_message(socket_.get(), buffer, kMaxDrives).value_or(ReceivedMessage{});
  std::vector<UniqueFd>& drives = message.descriptors;
  striping_ = {.stripe_bytes = grant.stripe_bytes, .drives = drives.size()};
  const bool is_complete = message.bytes == sizeof grant && !drives.empty() && !message.lost_descriptors;
  const bool valid = is_complete && grant.card_proof == offer_.card_proof &&
                     std::has_single_bit(grant.stripe_bytes) && grant.stripe_bytes >= kDriveBlockBytes;
  const LocalReads outcome = valid ? open_reader(drives) : LocalReads::refused;
  is_granted_ = outcome != LocalReads::refused;
  // Close the received descriptors in the background, because the sender could have passed a descriptor whose
  // close() blocks.
  if (!is_granted_) drives.push_back(std::move(socket_));
  destroy_in_background(std::make_shared<std::vector<UniqueFd>>(std::move(drives)));
  if (reader_) watch(reader_->fd());
  return outcome;
}

LocalReads LocalQueuePair::open_reader(std::span<const UniqueFd> drives) {
  try {
    reader_ = std::make_shared<DriveReader>(drives, fence_);
    return LocalReads::on;
  } catch (const std::system_error&) {
    return LocalReads::refused;
  }
}

bool LocalQueuePair::submit(const Command& command, std::uint32_t tag) noexcept {
  Asked asked{.sqe = command.sqe, .direction = command.direction};
  const bool is_candidate = (command.local || command.shared) && asked.data.assign(command.data) &&
                            asked.data.bytes() >= nvme::kMinLentBytes;
  if (!is_candidate) return transport_->submit(command, tag);
  return command.shared ? submit_write(command, asked, tag) : submit_read(command, asked, tag);
}

bool LocalQueuePair::submit_read(const Command& command, const Asked& asked, std::uint32_t tag) {
  const std::size_t reads = asked_.size() - writes_.size() + reads_.size();
  const bool is_local =
      reader_ && reads < DriveReader::kMaxReadsPerDrive && is_aligned_for_drives(command.data);
  if (!is_local) return transport_->submit(command, tag);
  Command for_place = command;
  nvme::add_kv_options(for_place.sqe, nvme::kRetrievePlace);
  if (!transport_->submit(for_place, tag)) return false;
  asked_.emplace(tag, asked);
  return true;
}

// The ValueSource is sent first, so that the card finds it when the command arrives.
bool LocalQueuePair::submit_write(const Command& command, const Asked& asked, std::uint32_t tag) {
  const auto write = std::make_shared<LocalWrite>(reactor_);
  const bool is_local = is_granted_ && writes_.size() < kMaxLocalWrites &&
                        write->send(socket_.get(), fence_, asked.data, *command.shared);
  if (!is_local) return transport_->submit(command, tag);
  asked_.emplace(tag, asked);
  writes_.emplace(tag, write);
  Command without_data{.sqe = command.sqe};
  nvme::add_kv_options(without_data.sqe, nvme::kStoreLocal);
  if (transport_->submit(without_data, tag)) return true;
  // The card would pair the ValueSource with the next Store, so the connection cannot be used any longer.
  reactor_.defer([self = shared_from_this()] { self->close("cannot submit a local Store"); });
  is_granted_ = false;
  return true;
}

void LocalQueuePair::on_response(std::uint32_t tag, const Response& response) noexcept {
  const auto entry = asked_.extract(tag);
  if (entry.empty()) return listener_.on_response(tag, response);
  const Asked& asked = entry.mapped();
  if (writes_.contains(tag)) return finish_write(tag, asked, response);
  if (!asked.is_repeated && response.cqe.status() == nvme::kKvValueLent)
    return start_read(tag, asked, response.cqe);
  Response from_card = response;
  if (asked.is_repeated) from_card.path = DataPath::transport_after_local_failure;
  listener_.on_response(tag, from_card);
}

void LocalQueuePair::finish_write(std::uint32_t tag, const Asked& asked, Response response) {
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kKvSourceLost) writes_.erase(tag);
  if (status == nvme::kKvSourceRefused) return repeat_through_transport(tag, asked);
  response.path = DataPath::local;
  listener_.on_response(tag, response);
  writes_.erase(tag);
}

void LocalQueuePair::start_read(std::uint32_t tag, const Asked& asked, const nvme::Cqe& loan) {
  const auto place = nvme::RecordPlace::decode(loan.result64());
  if (place.block == 0 || place.value_bytes < nvme::kMinLentBytes || place.value_bytes > asked.data.bytes())
    return transport_->close("the card lent a record that does not fit the command");
  Read& read = *reads_.emplace(tag, std::make_unique_for_overwrite<Read>()).first->second;
  read.tag = tag;
  read.command = asked;
  read.place = place;
  read.age = nvme::retrieved_age(loan);
  iovec payload{};
  asked.data.slice(kValuePrefixBytes, place.value_bytes - kValuePrefixBytes, std::span(&payload, 1));
  read.payload = {static_cast<std::byte*>(payload.iov_base), payload.iov_len};
  const std::span<std::byte> aligned = aligned_part(read.payload);
  const std::size_t tail_blocks =
      (payload.iov_len - aligned.size() + kDriveBlockBytes - 1) / kDriveBlockBytes;
  const std::array vectors{iovec{read.first_block.data(), kDriveBlockBytes},
                           iovec{aligned.data(), aligned.size()},
                           iovec{read.last_blocks.data(), tail_blocks * kDriveBlockBytes}};
  for (DriveIo& io : split_over_drives(striping_, place.block * kDriveBlockBytes, vectors))
    read.parts.push_back({&read, std::move(io)});
  self_ = shared_from_this();
  for (Read::Part& part : read.parts)
    reader_->start(part.io, &part);
}

// Finishes at most one read per event. The listener checksums each whole value, so finishing several reads
// would delay the reactor's other work.
void LocalQueuePair::on_events(std::uint32_t /*events*/) noexcept {
  if (!reader_) return on_answer(receive_drives());
  const auto alive = shared_from_this();
  const auto read = take_completed_read();
  if (reads_.empty()) self_.reset();
  if (reads_.empty() && closed_) watch(-1);
  if (!closed_) return_parts();
  if (!read) return;
  if (closed_) return read->after_close();
  if (read->failed) return repeat_through_transport(read->tag, read->command);
  finish_read(*read);
}

// Each completed part is queued separately for return_parts(), so that the card can measure how long each
// drive was busy.
std::unique_ptr<LocalQueuePair::Read> LocalQueuePair::take_completed_read() {
  while (const auto completion = reader_->poll()) {
    const auto& [read, io] = *static_cast<const Read::Part*>(completion->tag);
    const bool was_read = std::cmp_equal(completion->result, io.bytes);
    unreturned_.push_back({read->place.block, static_cast<std::uint32_t>(io.drive), was_read ? 1U : 0U});
    if (!was_read) read->failed = true;
    if (++read->completed_parts == read->parts.size()) return std::move(reads_.extract(read->tag).mapped());
  }
  return nullptr;
}

void LocalQueuePair::finish_read(const Read& read) {
  copy_to_front(read.command.data, std::span(read.first_block).last(kValuePrefixBytes));
  const std::span<std::byte> aligned = aligned_part(read.payload);
  if (aligned.data() != read.payload.data())
    std::memmove(read.payload.data(), aligned.data(), aligned.size());
  const std::span<std::byte> tail = read.payload.subspan(aligned.size());
  std::memcpy(tail.data(), read.last_blocks.data(), tail.size());
  Response response{.cqe = {}, .path = DataPath::local};
  response.cqe.set_result64(read.place.value_bytes);
  nvme::set_retrieved_age(response.cqe, read.age);
  listener_.on_response(read.tag, response);
}

// Repeats a command as an ordinary Retrieve or Store. After a failed local read, the destination buffer may
// have caused the error, so only the card's own read can show whether the drive is faulty.
void LocalQueuePair::repeat_through_transport(std::uint32_t tag, const Asked& asked) {
  std::array<iovec, kMaxVectors> vectors{};
  const Command command{.sqe = asked.sqe,
                        .direction = asked.direction,
                        .data = std::span(vectors).first(asked.data.slice(0, asked.data.bytes(), vectors))};
  if (!transport_->submit(command, tag)) return transport_->close("cannot repeat a command");
  asked_.emplace(tag, Asked{.sqe = command.sqe, .is_repeated = true});
  transport_->flush();
}

// Notifies the card of the parts of lent records that are no longer being read. If the card has closed the
// socket (EPIPE), the notifications are dropped, and the records stay lent until the reader is
// destroyed.
void LocalQueuePair::return_parts() {
  while (!unreturned_.empty() && retry_timer_ == 0) {
    const std::size_t count = std::min(unreturned_.size(), nvme::ReturnedPart::kMaxPerMessage);
    if (send_message(socket_.get(), std::as_bytes(std::span(unreturned_).last(count))) || errno == EPIPE) {
      unreturned_.resize(unreturned_.size() - count);
      continue;
    }
    retry_timer_ = reactor_.call_after(kReturnPause, [this] {
      retry_timer_ = 0;
      return_parts();
    });
  }
}

bool LocalQueuePair::is_in_use(std::uint32_t tag) const noexcept {
  const auto write = writes_.find(tag);
  return write != writes_.end() ? write->second->is_held() : reads_.contains(tag);
}

void LocalQueuePair::after_use(std::uint32_t tag, std::function<void()> done) {
  if (const auto write = writes_.find(tag); write != writes_.end())
    return write->second->after_release(std::move(done));
  reads_.at(tag)->after_close = std::move(done);
}

void LocalQueuePair::on_closed(DisconnectReason cause, const std::string& reason) noexcept {
  closed_ = true;
  if (reads_.empty()) watch(-1);
  reactor_.cancel(std::exchange(retry_timer_, 0));
  if (socket_) destroy_in_background(std::make_shared<UniqueFd>(std::move(socket_)));
  listener_.on_closed(cause, reason);
}

}  // namespace akv::transport
