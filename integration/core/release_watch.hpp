// Detects when the memory of a closed session is no longer in use by the gateway, its cards or its drives.
#pragma once

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <utility>

namespace akv::client {

// The gateway sends one byte on the release socket once no card can access the memory. If the socket closes
// without that byte, the gateway is exiting, and cards may access the memory until the gateway's pidfd
// reports the exit. Local reads may write to the memory even after the exit, until the fence reports POLLHUP.
// The fence is a pipe that the kernel closes after the gateway's last read. A hung drive can delay these
// notifications indefinitely.
class ReleaseWatch {
 public:
  // Takes ownership of the descriptors. Any of them may be -1.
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

  // Returns the events to poll for. Call `check` when any of them fires. The pidfd and the fence stay ready
  // once they have fired, so only one is polled at a time: first the pidfd, then the fence.
  std::array<pollfd, 2> events() const {
    return {{{release_socket_, POLLIN, 0}, exited_ ? fence_event() : exit_event()}};
  }

  // Returns true if the memory is safe to reuse. Does not block.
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
