#include "gateway/session/listener.hpp"

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <unistd.h>

#include <cerrno>
#include <chrono>
#include <cstring>
#include <system_error>
#include <utility>

#include "base/address.hpp"
#include "base/events.hpp"

namespace akv::gateway {
namespace {

constexpr int kBacklog = 256;
constexpr auto kPause = std::chrono::milliseconds(200);

std::string describe(int error) {
  return std::generic_category().message(error);
}

sockaddr_un unix_address(const std::string& path) {
  sockaddr_un address{};
  address.sun_family = AF_UNIX;
  if (path.empty()) throw ListenError("client_socket is empty; set it to the path of a Unix socket");
  if (path.size() >= sizeof address.sun_path) {
    throw ListenError("client_socket " + path + " is too long for a Unix socket; choose a shorter path");
  }
  std::memcpy(address.sun_path, path.c_str(), path.size() + 1);
  return address;
}

const sockaddr* as_sockaddr(const sockaddr_un& address) {
  return reinterpret_cast<const sockaddr*>(&address);
}

// Returns 0 if a process accepts the connection, and errno otherwise.
int try_connect(const std::string& path, const sockaddr_un& address) {
  const UniqueFd probe(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  if (!probe) throw ListenError("cannot listen on client_socket " + path + ": " + describe(errno));
  return ::connect(probe.get(), as_sockaddr(address), sizeof address) == 0 ? 0 : errno;
}

// Removes a socket file left by a dead process. Throws ListenError if the path is not a socket or might be in
// use.
void remove_stale(const std::string& path, const sockaddr_un& address) {
  struct stat info{};
  if (::lstat(path.c_str(), &info) != 0) return;
  if (!S_ISSOCK(info.st_mode))
    throw ListenError("client_socket " + path + " exists and is not a socket; remove it");
  const int error = try_connect(path, address);
  if (error == 0 || error == EAGAIN)  // EAGAIN means that the other listener's backlog is full
    throw ListenError("client_socket " + path +
                      " is in use by another gateway; stop it or choose another path");
  if (error != ECONNREFUSED)
    throw ListenError("client_socket " + path + " exists and cannot be probed: " + describe(error) +
                      "; remove it or choose another path");
  ::unlink(path.c_str());
}

void prepare_connection(int socket) {
  const int on = 1;
  const int idle_seconds = 30;
  const int interval_seconds = 10;
  const int probes = 3;
  // On a Unix socket, the TCP options fail harmlessly.
  ::setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  ::setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &on, sizeof on);
  ::setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &idle_seconds, sizeof idle_seconds);
  ::setsockopt(socket, IPPROTO_TCP, TCP_KEEPINTVL, &interval_seconds, sizeof interval_seconds);
  ::setsockopt(socket, IPPROTO_TCP, TCP_KEEPCNT, &probes, sizeof probes);
}

bool is_transient(int error) {
  return error == EINTR || error == ECONNABORTED || error == EPROTO || error == EPERM;
}

}  // namespace

UniqueFd listen_tcp(const std::string& address, std::uint16_t port) {
  try {
    return akv::listen_tcp(Address(address, port), kBacklog);
  } catch (const std::invalid_argument&) {
    throw ListenError("bind_address " + address + " is not an IP address; use an IPv4 or IPv6 address");
  } catch (const std::system_error& error) {
    const std::string endpoint = "port " + std::to_string(port) + " on " + address;
    if (error.code().value() == EADDRINUSE) throw ListenError(endpoint + " is in use; choose a free port");
    throw ListenError("cannot listen on " + endpoint + ": " + error.code().message());
  }
}

UniqueFd listen_unix(const std::string& path, mode_t mode, std::optional<gid_t> group) {
  const sockaddr_un address = unix_address(path);
  remove_stale(path, address);
  UniqueFd socket(::socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0));
  // Permissions are set before listen(), so they apply from the first connection.
  const bool bound = socket && ::bind(socket.get(), as_sockaddr(address), sizeof address) == 0;
  if (bound && group && ::chown(path.c_str(), static_cast<uid_t>(-1), *group) != 0) {
    throw ListenError("cannot set client_socket_group on " + path + ": " + describe(errno) +
                      "; run the gateway as a member of that group");
  }
  const bool listening = bound && ::chmod(path.c_str(), mode) == 0 && ::listen(socket.get(), kBacklog) == 0;
  if (!listening) throw ListenError("cannot listen on client_socket " + path + ": " + describe(errno));
  return socket;
}

Listener::Listener(Reactor& reactor, ClientSocket socket, arena::Budget& slots, Accepted accepted)
    : reactor_(reactor), socket_(std::move(socket)), slots_(slots), accepted_(std::move(accepted)) {
  reactor_.add(socket_.fd(), EPOLLIN, *this);
}

Listener::~Listener() {
  reactor_.remove(socket_.fd());
  reactor_.cancel(resume_);
}

void Listener::on_events(std::uint32_t /*events*/) noexcept {
  // Accept a bounded number per event, so that a flood of connections does not starve the sessions.
  for (int i = 0; i < 64; ++i) {
    auto slot = slots_.reserve(1);
    if (!slot) return pause("too many connections are still being closed");
    UniqueFd connection(::accept4(socket_.fd(), nullptr, nullptr, SOCK_CLOEXEC | SOCK_NONBLOCK));
    if (!connection) {
      const int error = errno;
      if (error == EAGAIN || error == EWOULDBLOCK) return;
      if (is_transient(error)) continue;
      return pause(describe(error));
    }
    pause_logged_ = false;
    prepare_connection(connection.get());
    accepted_(ClientSocket(std::move(connection), socket_.local(), std::move(slot)));
  }
}

// Stops accepting for kPause when the connection limit is reached, or descriptors or memory are exhausted.
// The connection stays in the backlog, so an immediate retry would spin.
void Listener::pause(const std::string& reason) {
  if (!std::exchange(pause_logged_, true)) {
    log_event(Level::warning, "accept_paused", {{"reason", reason}});
  }
  reactor_.modify(socket_.fd(), 0);
  resume_ = reactor_.call_after(kPause, [this] { reactor_.modify(socket_.fd(), EPOLLIN); });
}

}  // namespace akv::gateway
