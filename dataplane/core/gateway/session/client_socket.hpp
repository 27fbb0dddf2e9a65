// A client's socket, and the file descriptors that the client has passed over it with SCM_RIGHTS.
#pragma once

#include <cstddef>
#include <deque>
#include <memory>
#include <span>

#include "arena/budget.hpp"
#include "base/unique_fd.hpp"

namespace akv::gateway {

// A client can make close() of a passed descriptor block indefinitely, for example with SO_LINGER or a FUSE
// file. The kernel also closes passed descriptors implicitly: when they do not fit a read's control buffer,
// and when they are still unread as the socket closes. This class keeps all such closes off the caller's
// thread.
class ClientSocket {
 public:
  // A well-behaved client has at most two descriptors waiting for their REGISTER frames.
  static constexpr std::size_t kMaxDescriptors = 4;

  // `local` is true for a Unix socket. `slot` is held until the socket and its descriptors are closed.
  ClientSocket(UniqueFd socket, bool local, arena::Reservation slot = {});
  ClientSocket(ClientSocket&&) noexcept = default;
  ClientSocket& operator=(ClientSocket&&) = delete;
  ~ClientSocket() { close(); }

  [[nodiscard]] int fd() const noexcept { return open_ != nullptr ? open_->socket.get() : -1; }
  [[nodiscard]] bool local() const noexcept { return local_; }
  // Accepts descriptors from now on. `session_slot` is held until the socket and its descriptors are closed.
  void admit(arena::Reservation session_slot) noexcept { open_->session_slot = std::move(session_slot); }
  // Like a non-blocking recv(). Fails with ETOOMANYREFS, and reads nothing, if the next bytes carry
  // descriptors that cannot be accepted.
  [[nodiscard]] long receive(std::span<std::byte> buffer);
  // The oldest passed descriptor, or -1.
  [[nodiscard]] int descriptor() const noexcept;
  // Closes descriptor(), which must be a mapped memory file. Closing such a file does not block.
  void close_mapped_descriptor() noexcept { open_->descriptors.pop_front(); }
  // Closes descriptor(), which must exist, in the background. `slot` is held until the descriptor is closed.
  void discard_descriptor(arena::Reservation slot);
  void close() noexcept;

 private:
  // The reservations are declared first, so that they are released after the descriptors are closed.
  struct Resources {
    arena::Reservation slot;
    arena::Reservation session_slot;
    UniqueFd socket;
    std::deque<UniqueFd> descriptors;
  };

  std::shared_ptr<Resources> open_{std::make_shared<Resources>()};
  bool local_;
};

}  // namespace akv::gateway
