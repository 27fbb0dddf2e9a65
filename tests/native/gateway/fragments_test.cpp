// Values that exceed the card's limit and are stored in fragments.
#include <gtest/gtest.h>

#include <random>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

// The card accepts one page of payload per value.
class GatewayFragments : public GatewayTransfer {
 protected:
  void SetUp() override {
    GatewayTransfer::SetUp();
    queue().max_value = 4096 + 64;
    offset = allocate(20'000);
    fill(offset, payload_of(20'000, 1));
  }

  std::optional<Reply> remove(const Keys& keys) { return client.call(keys_frame(Opcode::remove, keys, 1)); }

  std::uint64_t offset{0};
};

TEST_F(GatewayTransfer, FragmentedValuesRoundTrip) {
  queue().max_value = 10'000;
  const auto offset = allocate(100'000);
  for (const std::uint32_t length : {9936U, 9937U, 40'000U, 99'999U}) {
    const Bytes value = payload_of(length, length);
    fill(offset, value);
    ASSERT_EQ(put(length, offset, length), EntryStatus::ok);
    fill(offset, Bytes(length));
    ASSERT_EQ(get(length, offset, 100'000), EntryStatus::ok);
    EXPECT_EQ(content(offset, length), value);
  }
  EXPECT_EQ(queue().values.size(), 1U + 2 + 5 + 13);
  EXPECT_EQ(harness.counter(Counter::stored), 4U);
}

TEST_F(GatewayTransfer, FragmentZeroIsStoredLast) {
  queue().max_value = 5000;
  queue().hold_op = card::IoOp::store;
  const auto offset = allocate(12'000);
  client.send(request(Opcode::put, 1, offset, 12'000, 5));
  wait_held(2);
  queue().fail(1, card::IoStatus::no_space);
  queue().complete_all();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::not_stored);
  EXPECT_EQ(queue().values.size(), 1U);
  EXPECT_EQ(get(1, offset, 12'000), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::lost_no_space), 1U);
}

TEST_F(GatewayFragments, CorruptValueIsAMissAndIsDeleted) {
  fill(offset, payload_of(5000, 1));
  ASSERT_EQ(put(1, offset, 5000), EntryStatus::ok);
  std::uint64_t misses = 0;
  const auto intact = queue().values;
  for (const auto& [key, value] : intact) {
    for (std::size_t position = 0; position < value.size(); position += position < 70 ? 1 : 97) {
      queue().values[key][position] ^= std::byte{4};
      ASSERT_EQ(get(1, offset, 5000), EntryStatus::miss) << "byte " << position;
      ASSERT_EQ(match_prefix({1}), 0U);
      queue().values = intact;
      ++misses;
    }
  }
  EXPECT_EQ(get(1, offset, 5000), EntryStatus::ok);
  const auto reasons = harness.counter(Counter::miss_envelope_magic) +
                       harness.counter(Counter::miss_envelope_crc) +
                       harness.counter(Counter::miss_payload_crc);
  EXPECT_EQ(reasons, misses);
  EXPECT_EQ(harness.counter(Counter::invalid_values_removed), misses);
  EXPECT_EQ(queue().corrupt_reports, misses);
}

TEST_F(GatewayFragments, InterleavedWritersLeaveOneReadableValue) {
  const auto other = allocate(20'000);
  fill(other, payload_of(20'000, 2));
  std::mt19937 random(1);
  for (unsigned key = 0; key < 40; ++key) {
    queue().hold = true;
    client.send(request(Opcode::put, key, offset, 20'000, 1));
    client.send(request(Opcode::put, key, other, 20'000, 2));
    while (!queue().held.empty()) {
      queue().complete(random() % queue().held.size());
      harness.run_loop(1);
    }
    queue().resume();
    ASSERT_EQ(client.reply()->entry(0), EntryStatus::ok);
    const auto last_writer = static_cast<unsigned>(client.reply()->header.request_id);
    EXPECT_EQ(client.call(inline_get({key}, 20'000, 3))->values(), payload_of(20'000, last_writer));
  }
}

TEST_F(GatewayFragments, IncompleteValueIsAMissAndIsDeleted) {
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  const auto intact = queue().values;
  for (const auto& [key, value] : intact) {
    queue().values.erase(key);
    EXPECT_EQ(get(1, offset, 20'000), EntryStatus::miss);
    EXPECT_EQ(match_prefix({1}), 0U);
    queue().values = intact;
  }
  EXPECT_EQ(harness.counter(Counter::miss_incomplete), intact.size() - 1);
}

TEST_F(GatewayFragments, PutOfStoredValueWritesNoFragment) {
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  queue().submitted.clear();
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  EXPECT_EQ(commands(card::IoOp::store), 0);
  EXPECT_EQ(harness.counter(Counter::puts_duplicate), 1U);
}

TEST_F(GatewayFragments, PutRepairsAnyMissingFragment) {
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  const auto intact = queue().values;
  for (const auto& [key, value] : intact) {
    queue().values.erase(key);
    ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
    EXPECT_EQ(queue().values, intact);
  }
}

TEST_F(GatewayFragments, PutRepairsDamagedEnvelopeAtOnceAndDamagedPayloadAfterAMiss) {
  ASSERT_EQ(put(1, offset, 100), EntryStatus::ok);
  const auto intact = queue().values;
  for (std::size_t position = 0; position < kv::kEnvelopeBytes + 100; position += 3) {
    queue().values.begin()->second[position] ^= std::byte{4};
    if (position >= kv::kEnvelopeBytes) {
      ASSERT_EQ(get(1, offset + 100, 100), EntryStatus::miss);
    }
    ASSERT_EQ(put(1, offset, 100), EntryStatus::ok);
    ASSERT_EQ(queue().values, intact) << "byte " << position;
  }
}

TEST_F(GatewayFragments, ExistsChecksOnlyFragmentZero) {
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  queue().submitted.clear();
  EXPECT_EQ(match_prefix({1}), 1U);
  EXPECT_EQ(commands(card::IoOp::exist), 1);
  EXPECT_EQ(commands(card::IoOp::retrieve), 0);
}

TEST_F(GatewayFragments, DeleteRemovesEveryFragment) {
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  ASSERT_EQ(put(2, offset, 4096), EntryStatus::ok);
  const auto reply = remove({1, 2, 3});
  for (std::size_t i = 0; i < 3; ++i)
    EXPECT_EQ(reply->entry(i), EntryStatus::ok);
  EXPECT_TRUE(queue().values.empty());
}

TEST_F(GatewayFragments, FailedDeleteCanBeRepeated) {
  ASSERT_EQ(put(1, offset, 20'000), EntryStatus::ok);
  queue().hold = true;
  client.send(frame(Opcode::remove, key_of(1), 1, 1));
  wait_held(1);
  queue().complete(0);
  wait_held(4);
  queue().complete(2);
  queue().fail(0, card::IoStatus::error);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::not_stored);
  queue().resume();
  harness.run_loop();
  EXPECT_GE(queue().values.size(), 1U);
  EXPECT_EQ(remove({1})->entry(0), EntryStatus::ok);
  EXPECT_TRUE(queue().values.empty());
}

TEST_F(GatewayFragments, DeleteRemovesValueWithoutEnvelope) {
  ASSERT_EQ(put(2, offset, 4096), EntryStatus::ok);
  queue().values.begin()->second.assign(200, std::byte{7});
  EXPECT_EQ(remove({2})->entry(0), EntryStatus::ok);
  EXPECT_TRUE(queue().values.empty());
}

TEST_F(GatewayFragments, FailedGetWaitsForOutstandingFragments) {
  ASSERT_EQ(put(1, offset, 12'000), EntryStatus::ok);
  queue().hold = true;
  client.send(request(Opcode::get, 1, offset, 12'000, 2));
  wait_held(1);
  queue().complete(0);
  wait_held(2);
  queue().fail(0, card::IoStatus::not_found);
  expect_no_reply();
  queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::miss);
}

TEST_F(GatewayFragments, FragmentOfAnotherVersionIsAMiss) {
  ASSERT_EQ(put(1, offset, 8192), EntryStatus::ok);
  const auto old_version = std::exchange(queue().values, {});
  fill(offset, payload_of(8192, 2));
  ASSERT_EQ(put(1, offset, 8192), EntryStatus::ok);
  const auto intact = queue().values;
  for (const auto& current : intact) {
    for (const auto& old : old_version) {
      queue().values = intact;
      queue().values[current.first] = old.second;
      EXPECT_EQ(get(1, offset, 8192), EntryStatus::miss);
    }
  }
}

}  // namespace
}  // namespace akv::gateway::test
