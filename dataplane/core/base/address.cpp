#include "base/address.hpp"

#include <arpa/inet.h>
#include <netdb.h>
#include <netinet/in.h>

#include <array>
#include <cerrno>
#include <charconv>
#include <cstddef>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <optional>
#include <stdexcept>
#include <system_error>

namespace akv {
namespace {

std::optional<std::uint16_t> parse_port(std::string_view text) {
  std::uint16_t port = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), port);
  if (error != std::errc{} || end != text.data() + text.size()) return std::nullopt;
  return port;
}

std::uint16_t parse_trsvcid(std::string_view text) {
  const std::uint16_t port = parse_port(text).value_or(0);
  if (port == 0) {
    throw std::invalid_argument("trsvcid \"" + std::string(text) + "\" is not a port from 1 to 65535");
  }
  return port;
}

bool is_plain_literal(const std::string& host) {
  in6_addr unused{};
  return ::inet_pton(AF_INET, host.c_str(), &unused) == 1 ||
         ::inet_pton(AF_INET6, host.c_str(), &unused) == 1;
}

template <typename SocketAddress>
SocketAddress copy_as(const sockaddr* address) noexcept {
  SocketAddress copy{};
  std::memcpy(&copy, address, sizeof copy);
  return copy;
}

std::uint16_t port_of(const sockaddr* address) noexcept {
  if (address->sa_family == AF_INET6) return ntohs(copy_as<sockaddr_in6>(address).sin6_port);
  return ntohs(copy_as<sockaddr_in>(address).sin_port);
}

[[noreturn]] void fail_listening(const char* what, const Address& address) {
  const int error = errno;
  throw std::system_error(error, std::generic_category(), std::string(what) + " " + address.short_text());
}

UniqueFd bind_tcp(const Address& address, int reuse_option) {
  UniqueFd socket(::socket(address.family(), SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!socket) fail_listening("cannot create a socket for", address);
  const int on = 1;
  ::setsockopt(socket.get(), SOL_SOCKET, reuse_option, &on, sizeof on);
  if (::bind(socket.get(), address.get(), address.size()) != 0) fail_listening("cannot bind", address);
  return socket;
}

}  // namespace

std::string to_string(Transport transport) {
  return transport == Transport::rdma ? "rdma" : "tcp";
}

Transport parse_transport(std::string_view name) {
  if (name == "tcp") return Transport::tcp;
  if (name == "rdma") return Transport::rdma;
  throw std::invalid_argument("transport \"" + std::string(name) + "\" must be tcp or rdma");
}

Address::Address(std::string_view host, std::uint16_t port, Transport transport)
    : transport_(transport), host_(host), port_(port) {
  addrinfo hints{};
  hints.ai_family = AF_UNSPEC;
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = AI_NUMERICHOST | AI_NUMERICSERV;
  addrinfo* found = nullptr;
  if (::getaddrinfo(host_.c_str(), std::to_string(port).c_str(), &hints, &found) != 0) {
    throw std::invalid_argument("traddr \"" + host_ + "\" is not an IPv4 or IPv6 address literal");
  }
  const std::unique_ptr<addrinfo, decltype(&::freeaddrinfo)> owner(found, &::freeaddrinfo);
  std::memcpy(&storage_, found->ai_addr, found->ai_addrlen);
  size_ = found->ai_addrlen;
}

Address::Address(std::string_view traddr, std::string_view trsvcid, Transport transport)
    : Address(traddr, parse_trsvcid(trsvcid), transport) {}

Address Address::parse(std::string_view text) {
  auto transport = Transport::tcp;
  if (const auto separator = text.find("://"); separator != std::string_view::npos) {
    transport = parse_transport(text.substr(0, separator));
    text.remove_prefix(separator + 3);
  }
  const auto bad = [&](const std::string& reason) {
    return std::invalid_argument("'" + std::string(text) + "' " + reason +
                                 "; expected ADDRESS:PORT or [V6-ADDRESS]:PORT");
  };

  const auto colon = text.rfind(':');
  if (colon == std::string_view::npos) throw bad("has no port");
  const auto port = parse_port(text.substr(colon + 1));
  if (!port) throw bad("has an invalid port (0 to 65535)");

  std::string host(text.substr(0, colon));
  const bool bracketed = host.starts_with('[') && host.ends_with(']');
  if (bracketed) host = host.substr(1, host.size() - 2);
  const bool is_v6 = host.find(':') != std::string::npos;
  if (bracketed != is_v6) throw bad("must use brackets for IPv6 only");
  if (!is_plain_literal(host)) {
    throw std::invalid_argument("'" + host + "' is not an IPv4 or IPv6 address; names are not resolved");
  }
  return {host, *port, transport};
}

Address Address::of_socket(int socket) {
  sockaddr_storage storage{};
  socklen_t size = sizeof storage;
  auto* const bound = reinterpret_cast<sockaddr*>(&storage);
  if (::getsockname(socket, bound, &size) != 0) {
    throw std::system_error(errno, std::generic_category(), "getsockname");
  }
  return {host_of(bound), port_of(bound)};
}

std::string Address::text() const {
  return to_string(transport_) + "://" + host_and_port();
}

std::string Address::short_text() const {
  return transport_ == Transport::tcp ? host_and_port() : text();
}

std::string Address::host_and_port() const {
  return (family() == AF_INET6 ? "[" + host_ + "]" : host_) + ":" + std::to_string(port_);
}

bool Address::is_loopback() const noexcept {
  // RDMA_CM treats a loopback address as a wildcard and listens on every device.
  if (transport_ == Transport::rdma) return false;
  return host_.starts_with("127.") || host_ == "::1";
}

std::string host_of(const sockaddr* address) {
  std::array<char, INET6_ADDRSTRLEN> text{};
  if (address->sa_family == AF_INET6) {
    const auto v6 = copy_as<sockaddr_in6>(address);
    ::inet_ntop(AF_INET6, &v6.sin6_addr, text.data(), text.size());
  } else {
    const auto v4 = copy_as<sockaddr_in>(address);
    ::inet_ntop(AF_INET, &v4.sin_addr, text.data(), text.size());
  }
  return text.data();
}

// Connects a datagram socket to the address, which sends nothing. The address is local if the kernel routes
// from the same address. Binding alone is no test, because ip_nonlocal_bind lets a socket bind any address.
bool is_local_address(const sockaddr* address) noexcept {
  const socklen_t size = address->sa_family == AF_INET6 ? sizeof(sockaddr_in6) : sizeof(sockaddr_in);
  sockaddr_in6 source{};
  std::memcpy(&source, address, size);
  static_assert(offsetof(sockaddr_in6, sin6_port) == offsetof(sockaddr_in, sin_port));
  source.sin6_port = 0;
  auto* const from = reinterpret_cast<sockaddr*>(&source);
  const UniqueFd probe(::socket(address->sa_family, SOCK_DGRAM | SOCK_CLOEXEC, 0));
  if (!probe) return false;
  // For a local IPv4 address, Linux may choose another address of the interface as the source. It refuses to
  // route from a bound address that is not local.
  if (address->sa_family == AF_INET || IN6_IS_ADDR_V4MAPPED(&source.sin6_addr))
    return ::bind(probe.get(), from, size) == 0 && ::connect(probe.get(), address, size) == 0;
  const in6_addr destination = source.sin6_addr;
  socklen_t source_size = size;
  return ::connect(probe.get(), address, size) == 0 && ::getsockname(probe.get(), from, &source_size) == 0 &&
         IN6_ARE_ADDR_EQUAL(&source.sin6_addr, &destination);
}

UniqueFd listen_tcp(const Address& address, int backlog) {
  // SO_REUSEADDR allows a restart while old connections are in TIME_WAIT.
  UniqueFd socket = bind_tcp(address, SO_REUSEADDR);
  if (::listen(socket.get(), backlog) != 0) fail_listening("cannot listen on", address);
  return socket;
}

// Binds with SO_REUSEPORT, which fails if the port has any socket, except for sockets in TIME_WAIT and
// sockets of this Unix user. That bind could share the port with another listener of this user, so a trial
// bind with SO_REUSEADDR first checks that there is no listener. The trial would also fail on a port that the
// parent process has reserved for this one (controlplane/base/reserved_port.py), and is then omitted.
UniqueFd listen_tcp_alone(const Address& address, int backlog) {
  const char* const reserved = std::getenv("AKV_RESERVED_ADDRESS");
  const bool is_reserved =
      reserved != nullptr && address.host() + ":" + std::to_string(address.port()) == reserved;
  if (address.port() != 0 && !is_reserved) static_cast<void>(bind_tcp(address, SO_REUSEADDR));
  UniqueFd socket = bind_tcp(address, SO_REUSEPORT);
  if (::listen(socket.get(), backlog) != 0) fail_listening("cannot listen on", address);
  // Accepted connections inherit these options. A zero linger time makes close() reset a connection instead
  // of waiting for a possibly dead peer. A closed connection that waits for its peer would make the bind fail
  // at the next start, because many kernels discard a socket's owner on close().
  const int on = 1;
  const linger reset{.l_onoff = 1, .l_linger = 0};
  ::setsockopt(socket.get(), SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  ::setsockopt(socket.get(), SOL_SOCKET, SO_LINGER, &reset, sizeof reset);
  return socket;
}

}  // namespace akv
