// Listen address parsing and socket setup.
#pragma once

#include <sys/socket.h>

#include <cstdint>
#include <string>
#include <string_view>

#include "base/unique_fd.hpp"

namespace akv::softcard {

enum class Transport : std::uint8_t { tcp, rdma };

[[nodiscard]] std::string to_string(Transport transport);
// Throws std::invalid_argument for an unknown name.
[[nodiscard]] Transport parse_transport(std::string_view name);

struct Endpoint {
  std::string address;  // IPv4 or IPv6 literal, without brackets
  std::uint16_t port{0};
  Transport transport{Transport::tcp};

  [[nodiscard]] std::string text() const;  // "127.0.0.1:4420", "[::1]:4420", "rdma://10.0.0.1:4420"
};

// Parses "127.0.0.11:4420" or "[::1]:0", after an optional "tcp://" or "rdma://". Throws
// std::invalid_argument on bad syntax or a host name.
[[nodiscard]] Endpoint parse_endpoint(std::string_view text);
[[nodiscard]] bool is_loopback(const Endpoint& endpoint);

struct SocketAddress {
  sockaddr_storage storage{};
  socklen_t size{0};

  [[nodiscard]] sockaddr* get() noexcept { return reinterpret_cast<sockaddr*>(&storage); }
};

// Throws std::invalid_argument if the address is not a literal.
[[nodiscard]] SocketAddress to_socket_address(const Endpoint& endpoint);

// Returns a non-blocking listening socket. Throws std::system_error.
[[nodiscard]] UniqueFd listen_tcp(const Endpoint& endpoint);
// `address` must be IPv4 or IPv6.
[[nodiscard]] Endpoint to_endpoint(const sockaddr* address);
// Returns the socket's bound address. Throws std::system_error.
[[nodiscard]] Endpoint local_endpoint(int socket);

}  // namespace akv::softcard
