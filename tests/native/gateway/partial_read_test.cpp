// GETs whose value has only partly arrived from the card.
#include <gtest/gtest.h>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

class GatewayPartialRead : public GatewayBlock {
 protected:
  void SetUp() override {
    GatewayBlock::SetUp();
    ASSERT_EQ(store(1, 1), EntryStatus::ok);
    queue().hold = true;
  }
  void start_get_and_deliver_half(std::uint64_t id = 10) {
    client.send(request(Opcode::get, 1, buffer, kLength, id));
    wait_held(1);
    queue().deliver_part(0, kLength / 2);
  }
  EntryStatus next_status() { return client.reply()->entry(0); }
  void expect_next_read(unsigned seed) {
    queue().hold = false;
    EXPECT_TRUE(reads_back(1, seed));
  }
};

TEST_F(GatewayPartialRead, ChecksumsIncrementally) {
  fill(buffer, Bytes(kLength));
  start_get_and_deliver_half();
  fill(buffer, Bytes(kLength / 4));  // these bytes are already checksummed
  queue().complete(0);
  EXPECT_EQ(next_status(), EntryStatus::ok);
  expect_next_read(1);
}

TEST_F(GatewayPartialRead, DetectsCorruptionInEitherHalf) {
  const auto intact = queue().values;
  for (const std::size_t position : {std::size_t{100}, kv::kEnvelopeBytes + kLength - 1}) {
    queue().values.begin()->second[position] ^= std::byte{1};
    queue().hold = true;
    start_get_and_deliver_half();
    queue().resume();
    EXPECT_EQ(next_status(), EntryStatus::miss);
    queue().values = intact;
  }
  EXPECT_EQ(harness.counter(Counter::miss_payload_crc), 2U);
  EXPECT_EQ(queue().corrupt_reports, 2U);
  expect_next_read(1);
}

TEST_F(GatewayPartialRead, TruncatedValueIsAMiss) {
  start_get_and_deliver_half();
  queue().values.begin()->second.resize(kLength);
  queue().resume();
  EXPECT_EQ(next_status(), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_envelope_length), 1U);
}

TEST_F(GatewayPartialRead, ValueOfAnotherKeyIsAMiss) {
  queue().hold = false;
  ASSERT_EQ(store(2, 2), EntryStatus::ok);
  auto& values = queue().values;
  std::swap(values.begin()->second, values.rbegin()->second);
  queue().hold = true;
  client.send(request(Opcode::get, 1, buffer, kLength, 10));
  wait_held(1);
  queue().deliver_part(0, kLength / 2);
  queue().resume();
  EXPECT_EQ(next_status(), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_envelope_key), 1U);
}

TEST_F(GatewayPartialRead, CardFailureDiscardsThePartialChecksum) {
  start_get_and_deliver_half();
  queue().fail(0, card::IoStatus::disconnected);
  EXPECT_EQ(next_status(), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_disconnected), 1U);
  start_get_and_deliver_half(11);
  queue().fail(0, card::IoStatus::error);
  EXPECT_EQ(next_status(), EntryStatus::miss);
  expect_next_read(1);
}

TEST_F(GatewayPartialRead, TimeoutIsLateAndDiscardsThePartialChecksum) {
  start_get_and_deliver_half();
  queue().time_out(0);
  EXPECT_EQ(next_status(), EntryStatus::late);
  const auto late = buffer;
  buffer = allocate(kLength);
  queue().release_late();
  expect_released(10);
  EXPECT_EQ(content(late, kLength), payload_of(kLength, 1));
  expect_next_read(1);
}

TEST_F(GatewayPartialRead, ConcurrentPutLeavesTheReadIntact) {
  start_get_and_deliver_half();
  const auto other = allocate(kLength);
  fill(other, payload_of(kLength, 2));
  client.send(request(Opcode::put, 1, other, kLength, 11));
  advance_to_overwrite(1);
  queue().complete(0);
  EXPECT_EQ(next_status(), EntryStatus::ok);
  EXPECT_EQ(content(buffer, kLength), payload_of(kLength, 1));
  queue().complete(0);
  EXPECT_EQ(next_status(), EntryStatus::ok);
  expect_next_read(2);
}

TEST_F(GatewayPartialRead, SurvivesTheDisconnectOfAnotherReader) {
  TestClient other(harness);
  ASSERT_TRUE(other.hello(64U << 10U));
  other.send(inline_get({1}, kLength, 10));
  wait_held(1);
  queue().deliver_part(0, kLength / 2);
  client.send(request(Opcode::get, 1, buffer, kLength, 11));
  harness.run_loop(5);
  other.disconnect();
  harness.run_loop(5);
  queue().resume();
  EXPECT_EQ(next_status(), EntryStatus::ok);
  EXPECT_EQ(content(buffer, kLength), payload_of(kLength, 1));
}

}  // namespace
}  // namespace akv::gateway::test
