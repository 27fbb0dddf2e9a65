// GETs from a software card, which leaves the checksum to the gateway and may let a drive fill the buffer.
#include <gtest/gtest.h>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

// The parameter is the card's value limit. The smaller one splits a block into three fragments.
class UncheckedGet : public GatewayBlock, public testing::WithParamInterface<std::uint32_t> {
 protected:
  void SetUp() override {
    GatewayBlock::SetUp();
    queue().skips_checksum = true;
    queue().max_value = GetParam();
    ASSERT_EQ(store(1, 1), EntryStatus::ok);
  }

  // Completes commands, newest first, until the gateway asks the card to check the value.
  void complete_first_round() {
    const auto is_recheck = [](const card::IoRequest* request) { return !request->caller_verifies; };
    while (harness.run_until([&] { return !queue().held.empty(); }) && !is_recheck(queue().held.back()))
      queue().complete(queue().held.size() - 1);
  }
};

INSTANTIATE_TEST_SUITE_P(ValueLimits, UncheckedGet, testing::Values(1U << 20U, 4096U + 64));

TEST_P(UncheckedGet, AnIntactValueIsReadOnce) {
  queue().submitted.clear();
  EXPECT_TRUE(reads_back(1, 1));
  EXPECT_EQ(commands(card::IoOp::retrieve), queue().values.size());
  EXPECT_EQ(queue().intact_reports, 1U);
  EXPECT_EQ(queue().corrupt_reports, 0U);
}

TEST_P(UncheckedGet, AMismatchIsErasedAndThenLeftToTheCard) {
  const auto intact = queue().values;
  std::uint64_t mismatches = 0;
  for (const auto& [key, value] : intact) {
    for (const std::size_t position : {std::size_t{20}, value.size() - 1}) {
      queue().values[key][position] ^= std::byte{4};
      fill(buffer, Bytes(kLength));
      queue().hold = true;
      client.send(request(Opcode::get, 1, buffer, kLength));
      complete_first_round();
      ASSERT_EQ(queue().held.size(), 1U);
      EXPECT_EQ(content(buffer, kLength), Bytes(kLength));
      EXPECT_EQ(queue().corrupt_reports, ++mismatches);
      queue().values = intact;
      queue().resume();
      ASSERT_EQ(client.reply()->entry(0), EntryStatus::ok);
      EXPECT_EQ(content(buffer, kLength), payload_of(kLength, 1));
    }
  }
  EXPECT_EQ(queue().intact_reports, 0U);
}

TEST_P(UncheckedGet, ASecondMismatchIsAMiss) {
  queue().values.begin()->second.back() ^= std::byte{4};
  EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_payload_crc), 1U);
}

class DetachedGet : public GatewayBlock {
 protected:
  DetachedGet() : GatewayBlock(with_small_window()) {}

  static Limits with_small_window() {
    Limits limits = test_limits();
    limits.card_bytes = kLength;
    limits.tick = 1ms;
    return limits;
  }
};

TEST_F(DetachedGet, KeepsItsBufferButNotItsShareOfTheWindow) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  queue().hold = true;
  client.send(request(Opcode::get, 1, buffer, kLength, 42));
  wait_held(1);
  queue().time_out(0);
  queue().late.front()->detached();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::late);
  queue().hold = false;
  EXPECT_EQ(get(1, allocate(kLength), kLength), EntryStatus::ok);
  EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
  queue().release_late();
  expect_released(42);
  EXPECT_TRUE(reads_back(1, 1));
}

TEST_F(DetachedGet, DoesNotKeepTheMemoryOfAnEndedSessionMapped) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  queue().hold = true;
  client.send(request(Opcode::get, 1, buffer, kLength));
  wait_held(1);
  queue().time_out(0);
  queue().late.front()->detached();
  const auto* const in_gateway = static_cast<const std::byte*>(queue().late.front()->data.back().iov_base);
  fill(buffer, Bytes(kLength, std::byte{1}));
  harness.run_loop();
  EXPECT_EQ(*in_gateway, std::byte{1});
  client.disconnect();
  EXPECT_TRUE(harness.run_until([&] { return *in_gateway == std::byte{0}; }));
  queue().release_late();
}

}  // namespace
}  // namespace akv::gateway::test
