// Numeric network addresses of cards and listeners. Native code never resolves host names.
#pragma once

#include <sys/socket.h>

#include <cstdint>
#include <string>
#include <string_view>

#include "base/unique_fd.hpp"

namespace akv {

enum class Transport : std::uint8_t { tcp, rdma };

[[nodiscard]] std::string to_string(Transport transport);
// Accepts "tcp" and "rdma". Throws std::invalid_argument for any other name.
[[nodiscard]] Transport parse_transport(std::string_view name);

// A transport, an IP address and a port. Functions that take text throw std::invalid_argument if it is
// invalid.
class Address {
 public:
  // `host` is an IPv4 or IPv6 literal without brackets, with %scope if link-local. Listening on port 0
  // selects a free port.
  Address(std::string_view host, std::uint16_t port, Transport transport = Transport::tcp);
  // Takes the fields of an NVMe-oF transport ID. `trsvcid` is a decimal port from 1 to 65535.
  Address(std::string_view traddr, std::string_view trsvcid, Transport transport = Transport::tcp);

  // Parses "127.0.0.11:4420" or "[::1]:0", after an optional "tcp://" or "rdma://". A card publishes this
  // address to other hosts, so a %scope or an abbreviation such as "127.1" is invalid here.
  [[nodiscard]] static Address parse(std::string_view text);
  // Returns the TCP address to which `socket` is bound. Throws std::system_error.
  [[nodiscard]] static Address of_socket(int socket);

  [[nodiscard]] Transport transport() const noexcept { return transport_; }
  [[nodiscard]] const std::string& host() const noexcept { return host_; }
  [[nodiscard]] std::uint16_t port() const noexcept { return port_; }

  // The socket address and its size, as bind() and connect() take them.
  [[nodiscard]] const sockaddr* get() const noexcept { return reinterpret_cast<const sockaddr*>(&storage_); }
  [[nodiscard]] socklen_t size() const noexcept { return size_; }
  [[nodiscard]] int family() const noexcept { return storage_.ss_family; }

  // Returns a URL such as "tcp://127.0.0.11:4420" or "rdma://[fd00::1]:4420".
  [[nodiscard]] std::string text() const;
  // Like text(), but without "tcp://".
  [[nodiscard]] std::string short_text() const;
  // Returns true if no other host can reach a listener on this address.
  [[nodiscard]] bool is_loopback() const noexcept;

 private:
  [[nodiscard]] std::string host_and_port() const;

  Transport transport_;
  std::string host_;
  std::uint16_t port_;
  sockaddr_storage storage_{};
  socklen_t size_{0};
};

// Returns the IP literal, without %scope, of an IPv4 or IPv6 socket address.
[[nodiscard]] std::string host_of(const sockaddr* address);

// Returns true if the IP address belongs to this network namespace, so that traffic to it stays on the host.
[[nodiscard]] bool is_local_address(const sockaddr* address) noexcept;

// Returns a non-blocking listening socket. Throws std::system_error.
[[nodiscard]] UniqueFd listen_tcp(const Address& address, int backlog);

// Like listen_tcp(), but fails while another user has any socket on the port. Such a socket could receive a
// host's connection in place of this listener, and relay the host's authentication. Closing an accepted
// connection sends a TCP reset, so call shutdown() first for an orderly close.
[[nodiscard]] UniqueFd listen_tcp_alone(const Address& address, int backlog);

}  // namespace akv
