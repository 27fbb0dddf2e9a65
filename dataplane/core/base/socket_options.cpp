#include "base/socket_options.hpp"

#include <linux/tcp.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <array>
#include <string_view>

namespace akv {
namespace {

constexpr socklen_t kNameBytes = 16;  // TCP_CA_NAME_MAX

void replace_bbr(int fd) noexcept {
  std::array<char, kNameBytes + 1> name{};
  socklen_t size = kNameBytes;
  if (::getsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name.data(), &size) != 0) return;
  if (!std::string_view(name.data()).starts_with("bbr")) return;
  for (const std::string_view algorithm : {"cubic", "reno"}) {
    const auto bytes = static_cast<socklen_t>(algorithm.size());
    if (::setsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, algorithm.data(), bytes) == 0) return;
  }
}

}  // namespace

LinkStats tcp_link_stats(int fd) noexcept {
  tcp_info info{};
  socklen_t size = sizeof info;
  if (::getsockopt(fd, IPPROTO_TCP, TCP_INFO, &info, &size) != 0) return {};
  return {.bytes = info.tcpi_bytes_received + info.tcpi_bytes_acked,
          .round_trip = std::chrono::microseconds(std::int64_t{info.tcpi_rtt} + info.tcpi_rttvar)};
}

void set_card_socket_options(int fd) noexcept {
  const int on = 1;
  ::setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
  replace_bbr(fd);
}

}  // namespace akv
