#include "arena/lease.hpp"

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <mutex>

#include "base/pidfd.hpp"

namespace akv::arena {
namespace {

constexpr int kPeerPidfd = 77;  // SO_PEERPIDFD, which headers before Linux 6.5 lack

// Returns a pidfd of the socket's peer. Before Linux 6.5 the result is empty if the peer is outside this
// process's PID namespace.
UniqueFd open_peer_process(int socket) noexcept {
  int pidfd = -1;
  socklen_t size = sizeof pidfd;
  if (::getsockopt(socket, SOL_SOCKET, kPeerPidfd, &pidfd, &size) == 0) return UniqueFd(pidfd);
  ucred peer{};
  size = sizeof peer;
  if (::getsockopt(socket, SOL_SOCKET, SO_PEERCRED, &peer, &size) != 0) return {};
  return open_pidfd(peer.pid);
}

}  // namespace

Lease::Lease(int socket, bool fenced)
    : socket_(socket), process_(open_peer_process(socket)), fenced_(fenced) {}

// Signals the release with a byte. End of file would be unsafe as the signal, because a crash may close the
// release socket while the connections to the cards are still open.
Lease::~Lease() {
  const char released = 1;
  if (release_socket_) ::send(release_socket_.get(), &released, 1, MSG_DONTWAIT | MSG_NOSIGNAL);
}

// Polls for POLLRDHUP, which reports a hang-up even if the socket has unread requests. A read would not.
bool Lease::confirm() noexcept {
  const std::shared_lock lock(mutex_);
  if (revoked_) return false;
  std::array<pollfd, 2> watched{{{socket_, POLLRDHUP, 0}, {process_.get(), POLLIN, 0}}};
  int ended = 0;
  do {
    ended = ::poll(watched.data(), watched.size(), 0);
  } while (ended < 0 && errno == EINTR);
  if (ended != 0) revoked_ = true;
  return ended == 0;
}

void Lease::revoke() noexcept {
  const std::lock_guard lock(mutex_);
  revoked_ = true;
  process_.reset();
}

// Uses a socket pair, because with an eventfd or a pipe the client could make the write in ~Lease() block.
UniqueFd Lease::open_release_socket() noexcept {
  std::array<int, 2> ends{};
  if (::socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends.data()) != 0) return {};
  release_socket_.reset(ends[0]);
  // Refuse input. Otherwise the client could pass descriptors whose close() would block the gateway.
  ::shutdown(release_socket_.get(), SHUT_RD);
  return UniqueFd(ends[1]);
}

}  // namespace akv::arena
