// Detects when the gateway has finished with the memory of a session that has ended.
#pragma once

#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <utility>

namespace akv::client {

// The release socket delivers one byte once no card can access the memory. If it closes without that byte,
// the gateway is dying, and cards may access the memory until its pidfd reports the exit.
class ReleaseWatch {
 public:
  // Takes over both descriptors. Either may be -1.
  ReleaseWatch(int release_socket, int pidfd) : release_socket_(release_socket), pidfd_(pidfd) {}
  ReleaseWatch(const ReleaseWatch&) = delete;
  ReleaseWatch& operator=(const ReleaseWatch&) = delete;
  ~ReleaseWatch() {
    for (const int fd : {release_socket_, pidfd_}) {
      if (fd >= 0) {
        ::close(fd);
      }
    }
  }

  // The events after which `check` must be called.
  std::array<pollfd, 2> events() const { return {{{release_socket_, POLLIN, 0}, {pidfd_, POLLIN, 0}}}; }

  // Returns true if the memory is free. Does not block.
  bool check() {
    char byte = 0;
    const ssize_t received = recv(release_socket_, &byte, 1, MSG_PEEK | MSG_DONTWAIT);
    if (received == 0) {
      ::close(std::exchange(release_socket_, -1));
    }
    pollfd exited{pidfd_, POLLIN, 0};
    return received > 0 || ::poll(&exited, 1, 0) > 0;
  }

 private:
  int release_socket_;
  int pidfd_;
};

}  // namespace akv::client
