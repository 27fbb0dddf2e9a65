// Identification through a BlockingQueue, against working, refusing and unresponsive targets.
#include <gtest/gtest.h>

#include <chrono>

#include "card/blocking_queue.hpp"
#include "card/fake_card.hpp"

namespace akv::card::test {
namespace {

constexpr std::chrono::milliseconds kDeadline{10000};

SubsystemInfo identify_at(const Address& address, std::chrono::milliseconds timeout = kDeadline) {
  BringUp bring_up({.host_nqn = "nqn.host", .subsystem_nqn = "nqn.2024-01.io.akv:test"},
                   {.target = BringUpConfig::Target::any_subsystem});
  Reactor reactor;
  BlockingQueue admin(reactor, {.address = address, .connect_timeout = timeout, .depth = kAdminDepth});
  admin.initialize(bring_up);
  return bring_up.subsystem();
}

TEST(Identify, ReturnsSerialAndNamespaces) {
  FakeCard target({.serial = "REAL0"});
  const SubsystemInfo info = identify_at(target.path().address());
  EXPECT_EQ(info.serial, "REAL0");
  EXPECT_FALSE(info.multi_controller);
  ASSERT_EQ(info.namespaces.size(), 1U);
  EXPECT_EQ(info.namespaces[0].nsid, 3U);
  EXPECT_EQ(info.namespaces[0].identifiers.csi, nvme::kCsiKeyValue);
  EXPECT_EQ(info.namespaces[0].identifiers.uuid, nvme::parse_uuid(kUuid));
}

TEST(Identify, AcceptsNvmOnlyController) {
  FakeCard target({.kv_namespace = false, .io_command_sets = false});
  const SubsystemInfo info = identify_at(target.path().address());
  EXPECT_EQ(info.serial, "CARD0");
  EXPECT_TRUE(info.namespaces.empty());
}

TEST(Identify, ReplacesNonPrintableBytes) {
  FakeCard target({.serial = "A\x1b[2J\xff"});
  EXPECT_EQ(identify_at(target.path().address()).serial, "A?[2J?");
}

TEST(Identify, RejectedConnectThrowsRefused) {
  FakeCard target({.refused_from_queue = 0});
  EXPECT_THROW(identify_at(target.path().address()), Refused);
}

TEST(Identify, TimesOutIfNeverReady) {
  FakeCard target({.ready_polls = 1000000});
  EXPECT_THROW(identify_at(target.path().address(), std::chrono::milliseconds(200)), Unreachable);
}

TEST(Identify, ClosedPortThrowsUnreachable) {
  EXPECT_THROW(identify_at(Address("127.0.0.1", "1")), Unreachable);
}

}  // namespace
}  // namespace akv::card::test
