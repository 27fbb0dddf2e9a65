#include "softcard/target/local_host.hpp"

#include <sys/epoll.h>

#include <array>
#include <cerrno>
#include <new>
#include <system_error>
#include <utility>

#include "nvme/wire.hpp"
#include "softcard/target/config.hpp"
#include "softcard/target/worker.hpp"

namespace akv::softcard {

LocalHost::LocalHost(Worker& worker, Lender& lender, SourceCopier& copier, std::shared_ptr<UniqueFd> socket,
                     const nvme::Token& card_proof)
    : worker_(worker), copier_(copier), socket_(std::move(socket)), borrower_(std::in_place, lender) {
  const nvme::DriveGrant grant{.card_proof = card_proof, .stripe_bytes = borrower_->stripe_bytes()};
  if (!send_message(socket_->get(), nvme::wire_bytes(grant), numbers_of(borrower_->drives())))
    throw std::system_error(errno, std::generic_category(), "cannot pass the drives");
  worker_.reactor().add(socket_->get(), EPOLLIN, *this);
  ++worker_.counters().local_readers;
}

std::optional<LentRecord> LocalHost::lend(const nvme::KvKey& key, std::uint32_t max_bytes) {
  return borrower_ ? borrower_->lend(key, max_bytes) : std::nullopt;
}

// A gateway sends a source before its command, so the source has arrived, but may not have been received yet.
std::shared_ptr<LocalSource> LocalHost::take_source() {
  for (std::size_t messages = 0; sources_.empty(); ++messages) {
    if (messages == kMaxQueueEntries) close();
    if (!borrower_ || !receive()) return nullptr;
  }
  auto source = std::move(sources_.front());
  sources_.pop_front();
  return source;
}

void LocalHost::on_events(std::uint32_t) noexcept {
  try {
    static_cast<void>(receive());
  } catch (const std::bad_alloc&) {
    close();
  }
}

// Handles one message. Returns false if no message was waiting.
bool LocalHost::receive() {
  std::array<nvme::ReturnedPart, nvme::ReturnedPart::kMaxPerMessage> parts;
  const auto buffer = std::as_writable_bytes(std::span(parts));
  const std::size_t max_descriptors = copier_.has_capacity() ? nvme::ValueSource::kDescriptors : 0;
  auto message = receive_message(socket_->get(), buffer, max_descriptors);
  if (!message && errno == EAGAIN) return false;
  if (message && (message->lost_descriptors || !message->descriptors.empty())) {
    add_source(buffer, std::move(*message));
  } else if (!message || message->bytes == 0 || message->bytes > buffer.size()) {
    close();
  } else {
    take_back(std::span(parts).first(message->bytes / sizeof parts[0]));
  }
  return true;
}

void LocalHost::add_source(std::span<const std::byte> bytes, ReceivedMessage message) {
  const bool is_complete = message.descriptors.size() == nvme::ValueSource::kDescriptors;
  const auto source =
      copier_.hold({nvme::read_wire<nvme::ValueSource>(bytes), std::move(message.descriptors)});
  if (message.bytes != sizeof(nvme::ValueSource) || sources_.size() == kMaxQueueEntries) return close();
  sources_.push_back(is_complete ? source : nullptr);
}

void LocalHost::take_back(std::span<const nvme::ReturnedPart> parts) {
  for (const auto& part : parts) {
    if (!borrower_->take_back(part)) return close();
  }
}

void LocalHost::close() noexcept {
  if (!borrower_) return;
  worker_.reactor().remove(socket_->get());
  socket_.reset();
  sources_.clear();
  --worker_.counters().local_readers;
  const auto unread = borrower_->any_lent_key();
  borrower_.reset();
  // The gateway may have disconnected because a read hangs. Only the card's own I/O can mark a drive as
  // failed, so the card itself reads one of the records that were not returned.
  try {
    if (unread) worker_.access().get(*unread, ValueCheck::full, [](nvme::Status, const Value&) {});
  } catch (const std::bad_alloc&) {
    return;  // the self-test still detects a drive on which all I/O hangs
  }
}

}  // namespace akv::softcard
