// identify_subsystem() against working, refusing and unresponsive targets.
#include <gtest/gtest.h>

#include <chrono>

#include "card/fake_card.hpp"
#include "card/identify.hpp"

namespace akv::card::test {
namespace {

constexpr std::chrono::milliseconds kDeadline{10000};

IdentifyTarget target_of(const FakeCard& target) {
  const CardPath path = target.path();
  return {.address = transport::Address(path.traddr, path.trsvcid),
          .subsystem_nqn = "nqn.2024-01.io.akv:test",
          .host_nqn = "nqn.host",
          .host_id = {}};
}

TEST(Identify, ReturnsSerialAndNamespaces) {
  FakeCard target({.serial = "REAL0"});
  const SubsystemInfo info = identify_subsystem(target_of(target), kDeadline);
  EXPECT_EQ(info.serial, "REAL0");
  EXPECT_FALSE(info.multi_controller);
  ASSERT_EQ(info.namespaces.size(), 1U);
  EXPECT_EQ(info.namespaces[0].nsid, 3U);
  EXPECT_EQ(info.namespaces[0].identifiers.csi, nvme::kCsiKeyValue);
  EXPECT_EQ(info.namespaces[0].identifiers.uuid, nvme::parse_uuid(kUuid));
}

TEST(Identify, AcceptsNvmOnlyController) {
  FakeCard target({.kv_namespace = false, .io_command_sets = false});
  const SubsystemInfo info = identify_subsystem(target_of(target), kDeadline);
  EXPECT_EQ(info.serial, "CARD0");
  EXPECT_TRUE(info.namespaces.empty());
}

TEST(Identify, ReplacesNonPrintableBytes) {
  FakeCard target({.serial = "A\x1b[2J\xff"});
  EXPECT_EQ(identify_subsystem(target_of(target), kDeadline).serial, "A?[2J?");
}

TEST(Identify, RejectedConnectThrowsRefused) {
  FakeCard target({.refused_from_queue = 0});
  EXPECT_THROW(static_cast<void>(identify_subsystem(target_of(target), kDeadline)), Refused);
}

TEST(Identify, TimesOutIfNeverReady) {
  FakeCard target({.ready_polls = 1000000});
  EXPECT_THROW(static_cast<void>(identify_subsystem(target_of(target), std::chrono::milliseconds(200))),
               Unreachable);
}

TEST(Identify, ClosedPortThrowsUnreachable) {
  IdentifyTarget target{.address = transport::Address("127.0.0.1", "1"),
                        .subsystem_nqn = "nqn.x",
                        .host_nqn = "nqn.host",
                        .host_id = {}};
  EXPECT_THROW(static_cast<void>(identify_subsystem(target, kDeadline)), Unreachable);
}

transport::Response respond(nvme::Status status, std::uint64_t result = 0, std::uint32_t received = 0) {
  nvme::Cqe cqe;
  cqe.set_status(status);
  cqe.set_result64(result);
  return {.cqe = cqe, .received = received};
}

class IdentifySequenceTest : public ::testing::Test {
 protected:
  // Advances to the Identify Controller step.
  void bring_up() {
    const std::uint64_t cap = nvme::make_cap(127, 10, nvme::Cap::kCssIoCommandSets).raw;
    for (const std::uint64_t result : {std::uint64_t{1}, cap, std::uint64_t{0}, std::uint64_t{1}}) {
      static_cast<void>(sequence.command());
      ASSERT_EQ(sequence.on_response(respond(nvme::kSuccess, result)), IdentifySequence::Next::send);
    }
  }
  template <nvme::WireStruct T>
  IdentifySequence::Next respond_with(const T& structure) {
    const auto command = sequence.command();
    std::memcpy(command.data[0].iov_base, &structure, sizeof structure);
    return sequence.on_response(respond(nvme::kSuccess, 0, sizeof structure));
  }

  IdentifySequence sequence{{.address = transport::Address("127.0.0.1", "4420"),
                             .subsystem_nqn = "nqn.card",
                             .host_nqn = "nqn.host",
                             .host_id = {}}};
};

TEST_F(IdentifySequenceTest, TruncatesLongNamespaceList) {
  bring_up();
  ASSERT_EQ(respond_with(nvme::IdentifyController{}), IdentifySequence::Next::send);
  nvme::NamespaceList list;
  std::ranges::fill(list.nsid, 7U);
  ASSERT_EQ(respond_with(list), IdentifySequence::Next::send);
  EXPECT_EQ(sequence.info().namespaces.size(), 32U);
  for (int i = 0; i < 31; ++i)
    ASSERT_EQ(sequence.on_response(respond(nvme::kInvalidNamespace)), IdentifySequence::Next::send);
  EXPECT_EQ(sequence.on_response(respond(nvme::kInvalidNamespace)), IdentifySequence::Next::done);
}

TEST_F(IdentifySequenceTest, RejectsShortData) {
  bring_up();
  static_cast<void>(sequence.command());
  EXPECT_EQ(sequence.on_response(respond(nvme::kSuccess, 0, 100)), IdentifySequence::Next::failed);
  EXPECT_NE(sequence.reason().find("100 bytes"), std::string::npos);
}

TEST_F(IdentifySequenceTest, ReportsRequiredAuthentication) {
  EXPECT_EQ(sequence.on_response(respond(nvme::kSuccess, 0x00030001)), IdentifySequence::Next::failed);
  EXPECT_NE(sequence.reason().find("authentication"), std::string::npos);
}

}  // namespace
}  // namespace akv::card::test
