#include "softcard/target/local_host.hpp"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <new>
#include <system_error>
#include <utility>

#include "drive/local_socket.hpp"
#include "nvme/wire.hpp"
#include "softcard/target/worker.hpp"

namespace akv::softcard {

LocalHost::LocalHost(Worker& worker, Lender& lender, std::shared_ptr<UniqueFd> socket,
                     const nvme::Token& card_proof)
    : worker_(worker), socket_(std::move(socket)), borrower_(std::in_place, lender) {
  const nvme::DriveGrant grant{.card_proof = card_proof, .stripe_bytes = borrower_->stripe_bytes()};
  if (!send_message(socket_->get(), nvme::wire_bytes(grant), borrower_->drives()))
    throw std::system_error(errno, std::generic_category(), "cannot pass the drives");
  worker_.reactor().add(socket_->get(), EPOLLIN, *this);
  ++worker_.counters().local_readers;
}

std::optional<nvme::RecordPlace> LocalHost::lend(const nvme::KvKey& key, std::uint32_t max_bytes) {
  return borrower_ ? borrower_->lend(key, max_bytes) : std::nullopt;
}

void LocalHost::on_events(std::uint32_t) noexcept {
  std::array<nvme::ReturnedPart, nvme::ReturnedPart::kMaxPerMessage> parts;
  const auto received = ::recv(socket_->get(), parts.data(), sizeof parts, 0);
  if (received < 0 && errno == EAGAIN) return;
  if (received <= 0) return close();
  for (const auto& part : std::span(parts).first(static_cast<std::size_t>(received) / sizeof parts[0])) {
    if (!borrower_->take_back(part)) return close();
  }
}

void LocalHost::close() noexcept {
  if (!borrower_) return;
  worker_.reactor().remove(socket_->get());
  socket_.reset();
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
