// TCP and Unix listening sockets.
#pragma once

#include <sys/types.h>

#include <cstdint>
#include <functional>
#include <optional>
#include <stdexcept>
#include <string>

#include "arena/budget.hpp"
#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "gateway/session/client_socket.hpp"

namespace akv::gateway {

// Binding failed. The message names the address and the fix.
class ListenError : public std::runtime_error {
 public:
  using std::runtime_error::runtime_error;
};

// Returns a non-blocking listening socket. `address` is an IP literal. Throws ListenError.
[[nodiscard]] UniqueFd listen_tcp(const std::string& address, std::uint16_t port);
// Returns a non-blocking listening socket, replacing a stale socket file. Without `group` the file keeps its
// default group. Throws ListenError.
[[nodiscard]] UniqueFd listen_unix(const std::string& path, mode_t mode,
                                   std::optional<gid_t> group = std::nullopt);

// Accepts connections and passes them to `accepted` on the reactor's thread. Pauses at the connection limit
// or while descriptors are exhausted. Create and destroy a Listener on that thread, or while the reactor is
// stopped.
class Listener final : private FdHandler {
 public:
  using Accepted = std::function<void(ClientSocket)>;

  // The listening `socket` is wrapped in a ClientSocket, because connections in its backlog can carry passed
  // descriptors. Each accepted connection reserves one unit of `slots`.
  Listener(Reactor& reactor, ClientSocket socket, arena::Budget& slots, Accepted accepted);
  ~Listener();
  Listener(const Listener&) = delete;
  Listener& operator=(const Listener&) = delete;

 private:
  void on_events(std::uint32_t events) noexcept override;
  void pause(const std::string& reason);

  Reactor& reactor_;
  ClientSocket socket_;
  arena::Budget& slots_;
  Accepted accepted_;
  TimerId resume_{0};
  bool pause_logged_{false};  // a pause has been logged since the last successful accept
};

}  // namespace akv::gateway
