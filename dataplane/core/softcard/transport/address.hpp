// Listen address parsing and socket setup.
#pragma once

#include <cstdint>
#include <string>
#include <string_view>

#include "base/unique_fd.hpp"

namespace akv::softcard {

struct Endpoint {
  std::string address;  // IPv4 or IPv6 literal, without brackets
  std::uint16_t port{0};

  [[nodiscard]] std::string text() const;  // "127.0.0.1:4420", "[::1]:4420"
};

// Parses "127.0.0.11:4420" or "[::1]:0". Throws std::invalid_argument on bad syntax or a host name.
[[nodiscard]] Endpoint parse_endpoint(std::string_view text);
[[nodiscard]] bool is_loopback(const Endpoint& endpoint);

// Returns a non-blocking listening socket. Throws std::system_error.
[[nodiscard]] UniqueFd listen_tcp(const Endpoint& endpoint);
// Returns the socket's bound address. Throws std::system_error.
[[nodiscard]] Endpoint local_endpoint(int socket);

}  // namespace akv::softcard
