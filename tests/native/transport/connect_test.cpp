// Connection setup and teardown: timeouts, ICResp validation and descriptor leaks.
#include <dirent.h>
#include <gtest/gtest.h>

#include <algorithm>

#include "transport/scripted_target.hpp"
#include "transport/test_client.hpp"

namespace akv::transport::test {
namespace {

using std::chrono::milliseconds;

std::size_t open_descriptors() {
  DIR* const directory = ::opendir("/proc/self/fd");
  std::size_t count = 0;
  while (::readdir(directory) != nullptr)
    ++count;
  ::closedir(directory);
  return count;
}

TEST(Connect, RefusalIncludesAddress) {
  std::optional<Address> unused_address;
  {
    ScriptedTarget target([](Peer&) {});
    unused_address = target.address();
  }
  Client client({.address = *unused_address});
  EXPECT_FALSE(client.connect());
  EXPECT_TRUE(contains(*client.closed, unused_address->text()));
  EXPECT_EQ(client.disconnect_reason, DisconnectReason::unreachable);
}

TEST(Connect, TimesOutWithoutIcResp) {
  ScriptedTarget target([](Peer& peer) {
    peer.receive();
    std::byte end{};
    peer.read_bytes(std::span(&end, 1));
  });
  Client client({.address = target.address(), .connect_timeout = milliseconds(80)});
  const TimePoint before = monotonic_now();
  EXPECT_FALSE(client.connect());
  EXPECT_GE(monotonic_now() - before, milliseconds(80));
  EXPECT_TRUE(contains(*client.closed, "did not respond within 80 ms"));
  EXPECT_EQ(client.disconnect_reason, DisconnectReason::handshake_timeout);
}

struct IcRespCase {
  const char* name;
  nvme::IcResp response;
  bool agree;
  const char* expected;
};

class InvalidIcResp : public ::testing::TestWithParam<IcRespCase> {};

INSTANTIATE_TEST_SUITE_P(
    Bad, InvalidIcResp,
    ::testing::Values(IcRespCase{"pfv", {.pfv = 1, .maxh2cdata = 4096}, true, "PFV 1"},
                      IcRespCase{"cpda", {.cpda = 32, .maxh2cdata = 4096}, true, "CPDA 32"},
                      IcRespCase{"small", {.maxh2cdata = 4092}, true, "MAXH2CDATA 4092"},
                      IcRespCase{"odd", {.maxh2cdata = 4098}, true, "MAXH2CDATA 4098"},
                      IcRespCase{"digest", {.dgst = 2, .maxh2cdata = 4096}, false, "not requested"},
                      IcRespCase{"required", {.maxh2cdata = 4096}, false, "a required digest"}),
    [](const auto& each) { return std::string(each.param.name); });

TEST_P(InvalidIcResp, IsRejectedWithReason) {
  ScriptedTarget target([&](Peer& peer) { peer.handshake(GetParam().response, GetParam().agree); });
  Client client({.address = target.address(), .header_digest = DigestPolicy::require});
  EXPECT_FALSE(client.connect());
  EXPECT_TRUE(contains(*client.closed, GetParam().expected));
}

TEST(Connect, ExplainsDigestMismatch) {
  ScriptedTarget target([](Peer& peer) {
    nvme::TermReq request;
    request.fes = static_cast<std::uint16_t>(nvme::FatalStatus::unsupported_parameter);
    request.fei_low = offsetof(nvme::IcReq, dgst);
    peer.send_bytes(nvme::wire_bytes(request));
  });
  Client client({.address = target.address()});
  EXPECT_FALSE(client.connect());
  EXPECT_TRUE(contains(*client.closed,
                       "unsupported parameter; it does not support the requested header and data digests"));
}

TEST(Connect, PreferredDigestsAreOptional) {
  ScriptedTarget target([](Peer& peer) {
    const auto request = peer.handshake({.maxh2cdata = 4096}, false);
    EXPECT_EQ(request.dgst, nvme::kDigestHeader | nvme::kDigestData);
    peer.respond(peer.receive().as<nvme::CapsuleCmd>().sqe.cid);
  });
  Client client({.address = target.address(),
                 .header_digest = DigestPolicy::prefer,
                 .data_digest = DigestPolicy::prefer});
  ASSERT_TRUE(client.connect());
  EXPECT_TRUE(client.call(command(0x18)));
}

TEST(Connect, CloseDropsOutstandingCommands) {
  ScriptedTarget target([](Peer& peer) {
    peer.handshake();
    while (peer.ok())
      peer.receive();
  });
  Client client({.address = target.address()});
  ASSERT_TRUE(client.connect());
  ASSERT_TRUE(client.queue_pair->submit(command(0x14), 1));
  client.queue_pair->flush();
  client.queue_pair->close("enough");
  EXPECT_EQ(*client.closed, "enough");
  EXPECT_FALSE(client.queue_pair->submit(command(0x14), 2));
  client.queue_pair->flush();
  EXPECT_TRUE(client.responses.empty());
}

TEST(Connect, DoesNotLeakDescriptors) {
  ScriptedTarget target([](Peer& peer) {
    peer.handshake();
    peer.respond(peer.receive().as<nvme::CapsuleCmd>().sqe.cid);
  });
  const auto connect_once = [&] {
    Client client({.address = target.address(), .connect_timeout = milliseconds(20'000)});
    ASSERT_TRUE(client.connect());
    ASSERT_TRUE(client.call(command(0x18)));
  };
  connect_once();
  const std::size_t before = open_descriptors();
  for (int i = 0; i < 1000 && !::testing::Test::HasFatalFailure(); ++i)
    connect_once();
  // The target's threads close their sockets asynchronously.
  const Deadline deadline(monotonic_now(), std::chrono::seconds(10));
  while (open_descriptors() > before && !deadline.passed(monotonic_now()))
    std::this_thread::yield();
  EXPECT_LE(open_descriptors(), before);
}

}  // namespace
}  // namespace akv::transport::test
