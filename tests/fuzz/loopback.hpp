// Loopback TCP sockets and PDU framing for the fuzz targets.
#pragma once

#include <netinet/in.h>
#include <sys/socket.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <cstddef>
#include <cstdint>
#include <span>

#include "base/crc32c.hpp"
#include "base/unique_fd.hpp"
#include "input.hpp"
#include "nvme/pdu.hpp"

namespace akv::fuzz {

class Socket {
 public:
  explicit Socket(UniqueFd socket = UniqueFd()) : socket_(std::move(socket)) {
    if (!socket_) return;
    // Close with RST to avoid TIME_WAIT at thousands of connections per second.
    const linger none{.l_onoff = 1, .l_linger = 0};
    ::setsockopt(socket_.get(), SOL_SOCKET, SO_LINGER, &none, sizeof none);
  }

  [[nodiscard]] explicit operator bool() const noexcept { return static_cast<bool>(socket_); }
  // Drops data if the socket buffer is full.
  void send(std::span<const std::byte> bytes) noexcept {
    if (!bytes.empty()) ::send(socket_.get(), bytes.data(), bytes.size(), MSG_DONTWAIT | MSG_NOSIGNAL);
  }
  // Passes available data to `consume`. Returns false on EOF or error.
  template <typename Consume>
  bool receive(Consume consume) noexcept {
    std::array<std::byte, 65'536> part;
    while (true) {
      const ssize_t received = ::recv(socket_.get(), part.data(), part.size(), MSG_DONTWAIT);
      if (received == 0) return false;
      if (received < 0) return errno == EAGAIN;
      consume(std::span<const std::byte>(part).first(static_cast<std::size_t>(received)));
    }
  }
  void close() noexcept { socket_.reset(); }

 private:
  UniqueFd socket_;
};

// Listens on a free port of 127.0.0.1.
class LoopbackListener {
 public:
  LoopbackListener() : socket_(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0)) {
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    socklen_t size = sizeof address;
    check(::bind(socket_.get(), reinterpret_cast<const sockaddr*>(&address), size) == 0, "bind");
    check(::listen(socket_.get(), 16) == 0, "listen");
    ::getsockname(socket_.get(), reinterpret_cast<sockaddr*>(&address), &size);
    port_ = ntohs(address.sin_port);
  }
  [[nodiscard]] std::uint16_t port() const noexcept { return port_; }
  [[nodiscard]] Socket accept() const {
    int accepted = -1;
    do {
      accepted = ::accept4(socket_.get(), nullptr, nullptr, SOCK_CLOEXEC);
    } while (accepted < 0 && errno == EINTR);
    return Socket(UniqueFd(accepted));
  }

 private:
  UniqueFd socket_;
  std::uint16_t port_{0};
};

// Retries on EINTR from libFuzzer's timer and on ephemeral port exhaustion.
inline Socket connect_to(std::uint16_t port) {
  sockaddr_in address{};
  address.sin_family = AF_INET;
  address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  address.sin_port = htons(port);
  for (int attempt = 0;; ++attempt) {
    UniqueFd socket(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    if (::connect(socket.get(), reinterpret_cast<const sockaddr*>(&address), sizeof address) == 0)
      return Socket(std::move(socket));
    const int error = errno;
    check((error == EINTR || error == EADDRNOTAVAIL) && attempt < 500, "connect");
    ::usleep(10'000);
  }
}

template <nvme::WireStruct T>
void send_pdu(Socket& socket, const T& pdu, std::span<const std::byte> data, const nvme::Framing& framing) {
  std::array<std::byte, 256> head{};
  const auto size = nvme::encode_pdu(std::span(head), pdu, static_cast<std::uint32_t>(data.size()), framing);
  socket.send(std::span(head).first(size));
  socket.send(data);
  if (!framing.ddgst || data.empty()) return;
  const std::uint32_t digest = crc32c(data);
  socket.send(nvme::wire_bytes(digest));
}

}  // namespace akv::fuzz
