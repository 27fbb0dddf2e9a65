#include <gtest/gtest.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

#include <array>

#include "base/socket_options.hpp"
#include "base/unique_fd.hpp"

namespace akv {
namespace {

std::string congestion_control(int fd) {
  std::array<char, 17> name{};
  socklen_t size = 16;
  EXPECT_EQ(::getsockopt(fd, IPPROTO_TCP, TCP_CONGESTION, name.data(), &size), 0);
  return name.data();
}

TEST(CardSocket, ReplacesOnlyBbr) {
  for (const std::string chosen : {"bbr", "reno"}) {
    const UniqueFd fd(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    const auto size = static_cast<socklen_t>(chosen.size());
    // BBR may be unavailable or restricted.
    if (::setsockopt(fd.get(), IPPROTO_TCP, TCP_CONGESTION, chosen.data(), size) != 0) continue;
    set_card_socket_options(fd.get());
    const std::string now = congestion_control(fd.get());
    EXPECT_TRUE(chosen == "bbr" ? now == "cubic" || now == "reno" : now == chosen) << now;
    int no_delay = 0;
    socklen_t bytes = sizeof no_delay;
    EXPECT_EQ(::getsockopt(fd.get(), IPPROTO_TCP, TCP_NODELAY, &no_delay, &bytes), 0);
    EXPECT_NE(no_delay, 0);
  }
}

}  // namespace
}  // namespace akv
