// Detects when the gateway has finished with the memory of a session that has ended.
#pragma once

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <utility>

namespace akv::client {

// The release socket delivers one byte once no card can access the memory. If it closes without that byte,
// the gateway is dying, and cards may access the memory until its pidfd reports the exit. Local drives may
// write to it even after that, until the fence hangs up. A hung drive can delay either signal for ever.
class ReleaseWatch {
 public:
  // Takes over the descriptors. Any may be -1.
  ReleaseWatch(int release_socket, int pidfd, int fence)
      : release_socket_(release_socket), pidfd_(pidfd), fence_(fence) {}
  ReleaseWatch(const ReleaseWatch&) = delete;
  ReleaseWatch& operator=(const ReleaseWatch&) = delete;
  ~ReleaseWatch() {
    for (const int fd : {release_socket_, pidfd_, fence_}) {
      if (fd >= 0) {
        ::close(fd);
      }
    }
  }

  // The events after which `check` must be called. The pidfd and the fence stay ready once they have fired,
  // so they are watched one after the other.
  std::array<pollfd, 2> events() const {
    return {{{release_socket_, POLLIN, 0}, exited_ ? fence_event() : exit_event()}};
  }

  // Returns true if the memory is free. Does not block.
  bool check() {
    char byte = 0;
    const ssize_t received = recv(release_socket_, &byte, 1, MSG_PEEK | MSG_DONTWAIT);
    if (received == 0) {
      ::close(std::exchange(release_socket_, -1));
    }
    exited_ = exited_ || has_fired(exit_event());
    return received > 0 || (exited_ && (fence_ < 0 || has_fired(fence_event())));
  }

 private:
  static bool has_fired(pollfd event) { return ::poll(&event, 1, 0) > 0; }
  pollfd exit_event() const { return {pidfd_, POLLIN, 0}; }
  pollfd fence_event() const { return {fence_, POLLHUP, 0}; }  // All clients share the pipe. Never read it.

  int release_socket_;
  int pidfd_;
  int fence_;
  bool exited_ = false;
};

}  // namespace akv::client
