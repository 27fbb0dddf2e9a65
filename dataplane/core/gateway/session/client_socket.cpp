#include "gateway/session/client_socket.hpp"

#include <sys/ioctl.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

#include "base/disposal.hpp"

namespace akv::gateway {
namespace {

void collect_descriptors(msghdr& message, std::deque<UniqueFd>& descriptors) {
  const cmsghdr* const header = CMSG_FIRSTHDR(&message);
  if (header == nullptr || header->cmsg_level != SOL_SOCKET || header->cmsg_type != SCM_RIGHTS) return;
  for (std::size_t offset = 0; CMSG_LEN(offset) < header->cmsg_len; offset += sizeof(int)) {
    int fd = -1;
    std::memcpy(&fd, CMSG_DATA(header) + offset, sizeof fd);
    descriptors.emplace_back(fd);
  }
}

}  // namespace

ClientSocket::ClientSocket(UniqueFd socket, bool local, arena::Reservation slot) : local_(local) {
  open_->slot = std::move(slot);
  open_->socket = std::move(socket);
  // Without SO_OOBINLINE, a read would drop an out-of-band byte and close any descriptors attached to that
  // byte, which could block the worker.
  const int on = 1;
  if (local_) ::setsockopt(fd(), SOL_SOCKET, SO_OOBINLINE, &on, sizeof on);
}

// Peeks before reading, because a peek duplicates passed descriptors and leaves the originals queued. The
// bytes are consumed only once every descriptor has its duplicate. This thread thus never drops the last
// reference to a file, which could block.
long ClientSocket::receive(std::span<std::byte> buffer) {
  if (!local_) return ::recv(fd(), buffer.data(), buffer.size(), MSG_DONTWAIT);
  const std::size_t capacity = open_->session_slot ? kMaxDescriptors - open_->descriptors.size() : 0;
  alignas(cmsghdr) std::array<char, CMSG_SPACE(kMaxDescriptors * sizeof(int))> control;
  iovec vector{buffer.data(), buffer.size()};
  msghdr message{};
  message.msg_iov = &vector;
  message.msg_iovlen = 1;
  message.msg_control = control.data();
  message.msg_controllen = CMSG_LEN(capacity * sizeof(int));
  const ssize_t available = ::recvmsg(fd(), &message, MSG_PEEK | MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
  if (available <= 0) return available;
  collect_descriptors(message, open_->descriptors);
  if ((message.msg_flags & MSG_CTRUNC) != 0) {
    errno = ETOOMANYREFS;
    return -1;
  }
  return ::recv(fd(), buffer.data(), static_cast<std::size_t>(available), MSG_DONTWAIT);
}

int ClientSocket::descriptor() const noexcept {
  return open_->descriptors.empty() ? -1 : open_->descriptors.front().get();
}

void ClientSocket::discard_descriptor(arena::Reservation slot) {
  auto discarded = std::make_shared<Resources>();
  discarded->slot = std::move(slot);
  discarded->descriptors.push_back(std::move(open_->descriptors.front()));
  open_->descriptors.pop_front();
  destroy_in_background(std::move(discarded));
}

void ClientSocket::close() noexcept {
  if (open_ != nullptr && local_) {
    // Close in the background if any passed descriptors may remain. Nothing arrives after the shutdown, so a
    // socket without unread bytes has no unread descriptors.
    int unread = 0;
    const bool drained =
        ::shutdown(fd(), SHUT_RDWR) == 0 && ::ioctl(fd(), FIONREAD, &unread) == 0 && unread == 0;
    if (!drained || !open_->descriptors.empty()) destroy_in_background(std::move(open_));
  }
  open_ = nullptr;
}

}  // namespace akv::gateway
