// The gateway's right to use a client's shared memory, from HELLO until no card can access that memory.
#pragma once

#include <atomic>
#include <shared_mutex>

#include "base/unique_fd.hpp"

namespace akv::arena {

// A client keeps the buffers of its requests unchanged only while it is alive and connected. Afterwards,
// another process may reuse the memory at any moment, long before the session's worker notices the
// disconnect.
//
// The session and its regions own the lease, so the lease lasts until the last card command is released.
// Thread-safe, except for the release socket.
class Lease {
 public:
  // `socket` is the client's Unix socket, which must stay open until revoke() has returned.
  explicit Lease(int socket, bool fenced = false);
  ~Lease();
  Lease(const Lease&) = delete;
  Lease& operator=(const Lease&) = delete;

  // Returns true if the client is still alive and connected, which proves that all earlier reads of its
  // memory were valid. Otherwise revokes the lease and returns false. Makes one system call.
  [[nodiscard]] bool confirm() noexcept;
  void revoke() noexcept;
  // Returns the last known state without a system call. Only confirm() detects a new disconnect.
  [[nodiscard]] bool revoked() const noexcept { return revoked_; }
  // True if the session was granted the Fence. Only then may drives and cards access its memory directly.
  [[nodiscard]] bool fenced() const noexcept { return fenced_; }

  // Returns a socket for the client that receives one byte when the lease is destroyed. Empty on failure.
  [[nodiscard]] UniqueFd open_release_socket() noexcept;
  // Closes the release socket without sending the byte, so that the client waits for this process to exit.
  void withhold_release() noexcept { release_socket_.reset(); }

 private:
  std::shared_mutex mutex_;  // keeps socket_ and process_ open during confirm()
  int socket_;
  UniqueFd process_;  // a pidfd of the client, because a forked child may keep its socket open
  const bool fenced_;
  std::atomic<bool> revoked_{false};
  UniqueFd release_socket_;
};

}  // namespace akv::arena
