#include "softcard/transport/address.hpp"

#include <arpa/inet.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <array>
#include <cerrno>
#include <charconv>
#include <cstring>
#include <stdexcept>
#include <system_error>

namespace akv::softcard {
namespace {

constexpr int kBacklog = 4096;

bool fill_v4(SocketAddress& out, const Endpoint& endpoint) {
  sockaddr_in v4{};
  v4.sin_family = AF_INET;
  v4.sin_port = htons(endpoint.port);
  if (::inet_pton(AF_INET, endpoint.address.c_str(), &v4.sin_addr) != 1) return false;
  std::memcpy(&out.storage, &v4, sizeof v4);
  out.size = sizeof v4;
  return true;
}

bool fill_v6(SocketAddress& out, const Endpoint& endpoint) {
  sockaddr_in6 v6{};
  v6.sin6_family = AF_INET6;
  v6.sin6_port = htons(endpoint.port);
  if (::inet_pton(AF_INET6, endpoint.address.c_str(), &v6.sin6_addr) != 1) return false;
  std::memcpy(&out.storage, &v6, sizeof v6);
  out.size = sizeof v6;
  return true;
}

[[noreturn]] void fail(const Endpoint& endpoint, const char* what) {
  throw std::system_error(errno, std::generic_category(), std::string(what) + " " + endpoint.text());
}

}  // namespace

SocketAddress to_socket_address(const Endpoint& endpoint) {
  SocketAddress out;
  if (!fill_v4(out, endpoint) && !fill_v6(out, endpoint)) {
    throw std::invalid_argument("'" + endpoint.address +
                                "' is not an IPv4 or IPv6 address; names are not resolved");
  }
  return out;
}

std::string to_string(Transport transport) {
  return transport == Transport::rdma ? "rdma" : "tcp";
}

Transport parse_transport(std::string_view name) {
  if (name == "tcp") return Transport::tcp;
  if (name == "rdma") return Transport::rdma;
  throw std::invalid_argument("transport '" + std::string(name) + "' must be tcp or rdma");
}

std::string Endpoint::text() const {
  const bool v6 = address.find(':') != std::string::npos;
  return (transport == Transport::rdma ? "rdma://" : "") + (v6 ? "[" + address + "]" : address) + ":" +
         std::to_string(port);
}

Endpoint parse_endpoint(std::string_view text) {
  auto transport = Transport::tcp;
  if (const auto separator = text.find("://"); separator != std::string_view::npos) {
    transport = parse_transport(text.substr(0, separator));
    text.remove_prefix(separator + 3);
  }
  const auto colon = text.rfind(':');
  const auto bad = [&](const std::string& reason) {
    return std::invalid_argument("'" + std::string(text) + "' " + reason +
                                 "; expected ADDRESS:PORT or [V6-ADDRESS]:PORT");
  };
  if (colon == std::string_view::npos) throw bad("has no port");
  auto host = text.substr(0, colon);
  const auto digits = text.substr(colon + 1);
  std::uint16_t port = 0;
  const auto [end, error] = std::from_chars(digits.data(), digits.data() + digits.size(), port);
  if (error != std::errc{} || end != digits.data() + digits.size())
    throw bad("has an invalid port (0 to 65535)");
  const bool bracketed = host.size() >= 2 && host.front() == '[' && host.back() == ']';
  if (bracketed) host = host.substr(1, host.size() - 2);
  if (bracketed != (host.find(':') != std::string_view::npos)) throw bad("must use brackets for IPv6 only");
  Endpoint endpoint{.address = std::string(host), .port = port, .transport = transport};
  static_cast<void>(to_socket_address(endpoint));
  return endpoint;
}

bool is_loopback(const Endpoint& endpoint) {
  // RDMA_CM treats a loopback address as a wildcard and listens on every device.
  if (endpoint.transport == Transport::rdma) return false;
  return endpoint.address.starts_with("127.") || endpoint.address == "::1";
}

UniqueFd listen_tcp(const Endpoint& endpoint) {
  auto address = to_socket_address(endpoint);
  UniqueFd socket(::socket(address.storage.ss_family, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0));
  if (!socket) fail(endpoint, "cannot create a socket for");
  const int on = 1;
  // Allows a restart while old connections are in TIME_WAIT.
  ::setsockopt(socket.get(), SOL_SOCKET, SO_REUSEADDR, &on, sizeof on);
  if (::bind(socket.get(), address.get(), address.size) != 0) fail(endpoint, "cannot bind");
  if (::listen(socket.get(), kBacklog) != 0) fail(endpoint, "cannot listen on");
  return socket;
}

Endpoint local_endpoint(int socket) {
  SocketAddress address;
  address.size = sizeof address.storage;
  if (::getsockname(socket, address.get(), &address.size) != 0) {
    throw std::system_error(errno, std::generic_category(), "getsockname");
  }
  return to_endpoint(address.get());
}

Endpoint to_endpoint(const sockaddr* address) {
  std::array<char, INET6_ADDRSTRLEN> text{};
  if (address->sa_family == AF_INET6) {
    sockaddr_in6 v6{};
    std::memcpy(&v6, address, sizeof v6);
    ::inet_ntop(AF_INET6, &v6.sin6_addr, text.data(), text.size());
    return {.address = text.data(), .port = ntohs(v6.sin6_port)};
  }
  sockaddr_in v4{};
  std::memcpy(&v4, address, sizeof v4);
  ::inet_ntop(AF_INET, &v4.sin_addr, text.data(), text.size());
  return {.address = text.data(), .port = ntohs(v4.sin_port)};
}

}  // namespace akv::softcard
