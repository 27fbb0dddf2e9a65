#include <gtest/gtest.h>

#include <cerrno>
#include <stdexcept>
#include <system_error>

#include "base/address.hpp"

namespace akv {
namespace {

TEST(Address, AcceptsOnlyIpLiterals) {
  EXPECT_EQ(Address("127.0.0.11", "4420").text(), "tcp://127.0.0.11:4420");
  EXPECT_EQ(Address("fd00::1", "1").text(), "tcp://[fd00::1]:1");
  EXPECT_EQ(Address("fe80::1%lo", "1", Transport::rdma).text(), "rdma://[fe80::1%lo]:1");
  for (const char* bad : {"", "localhost", "127.0.0.256", "[::1]"})
    EXPECT_THROW(Address(bad, "1"), std::invalid_argument) << bad;
  for (const char* bad : {"", "0", "65536", "44x", "-1"})
    EXPECT_THROW(Address("::1", bad), std::invalid_argument) << bad;
}

TEST(Address, ParsesListenAddresses) {
  EXPECT_EQ(Address::parse("127.0.0.11:4420").short_text(), "127.0.0.11:4420");
  EXPECT_EQ(Address::parse("[::1]:0").short_text(), "[::1]:0");
  EXPECT_EQ(Address::parse("rdma://[fd00::1]:4420").short_text(), "rdma://[fd00::1]:4420");
  EXPECT_EQ(Address::parse("tcp://10.0.0.1:1").transport(), Transport::tcp);
  for (const char* bad :
       {"", ":1", "127.0.0.1", "127.0.0.1:", "127.0.0.1:65536", "127.0.0.1:x", "::1:4420", "[127.0.0.1]:1",
        "host:1", "127.0.0.1:-1", "127.1:1", "[fe80::1%lo]:1", "fc://[::1]:1"}) {
    EXPECT_THROW(static_cast<void>(Address::parse(bad)), std::invalid_argument) << bad;
  }
}

TEST(Address, LoopbackRequiresTcp) {
  EXPECT_FALSE(Address::parse("rdma://127.0.0.1:1").is_loopback());
  EXPECT_TRUE(Address::parse("127.9.8.7:1").is_loopback());
  EXPECT_FALSE(Address::parse("0.0.0.0:1").is_loopback());
}

TEST(Address, ListenerReportsItsPortAndConflicts) {
  const UniqueFd socket = listen_tcp(Address::parse("127.0.0.1:0"), 1);
  const Address bound = Address::of_socket(socket.get());
  EXPECT_EQ(bound.host(), "127.0.0.1");
  EXPECT_NE(bound.port(), 0);
  try {
    static_cast<void>(listen_tcp(bound, 1));
    FAIL() << "listened twice on one port";
  } catch (const std::system_error& error) {
    EXPECT_EQ(error.code().value(), EADDRINUSE);
  }
}

}  // namespace
}  // namespace akv
