// The memory tier in front of the cards: its independence of them, and its consistency with them.
#include <gtest/gtest.h>

#include "gateway/memory_fixture.hpp"
#include "memory/reclaim.hpp"

namespace akv::gateway::test {
namespace {

class GatewayMemoryOfSharedCards : public GatewayMemory {
 protected:
  GatewayMemoryOfSharedCards() : GatewayMemory(true) {}
};

TEST_F(GatewayMemory, PutIsAcknowledgedOnlyOnceTheCardHasIt) {
  queue().hold = true;
  client.send(request(Opcode::put, 1, buffer, kLength));
  wait_held(1);
  expect_no_reply();
  queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
}

TEST_F(GatewayMemory, ServesWhatTheCardEvictedAndWhileTheCardIsHungOrDead) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  queue().values.clear();
  EXPECT_TRUE(exists(1) && reads_back(1, 1));
  queue().hold = true;
  EXPECT_TRUE(exists(1) && reads_back(1, 1));
  harness.route({});
  EXPECT_TRUE(exists(1) && reads_back(1, 1));
  EXPECT_EQ(memory_hits(), 3U);
  EXPECT_EQ(get(2, buffer, kLength), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_no_card), 1U);
}

TEST_F(GatewayMemory, ReadFillsTheTierAndAHitHasPartsInMemoryAndOnTheCard) {
  ASSERT_EQ(connector.call(inline_put({1, 2, 3}, kLength, 1))->entry(0), EntryStatus::ok);
  empty_tier({2});
  EXPECT_EQ(match_prefix({1, 2, 3, 4}), 3U);
  EXPECT_EQ(in_memory({1, 2, 3, 4}), 0b101U);
  EXPECT_TRUE(connector_reads({1, 2, 3}));
  EXPECT_EQ(memory_hits(), 2U);
  EXPECT_EQ(in_memory({1, 2, 3, 4}), 0b111U);
}

TEST_F(GatewayMemory, ReclaimedValueComesFromTheCardOrIsAMiss) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  queue().values.clear();
  ASSERT_EQ(store(2, 2), EntryStatus::ok);
  memory::test::reclaim_all_pages();
  EXPECT_FALSE(exists(1));
  EXPECT_TRUE(reads_back(2, 2));
  EXPECT_EQ(memory_hits(), 0U);
  EXPECT_EQ(harness.counter(Counter::memory_bytes_reclaimed), 2 * kLength);
}

TEST_F(GatewayMemory, ReplacedOrDeletedValueIsNotServed) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  ASSERT_EQ(store(1, 2), EntryStatus::ok);
  EXPECT_TRUE(reads_back(1, 2));
  EXPECT_EQ(memory_hits(), 1U);
  ASSERT_EQ(remove(1), EntryStatus::ok);
  EXPECT_FALSE(exists(1));
}

TEST_F(GatewayMemory, SlowReadDoesNotBringBackAReplacedValue) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  empty_tier({1});
  auto other = put_overtakes_get(allocate(kLength));
  // Remove the new value, which would itself keep the old one out.
  const kv::CardKey key = queue().values.begin()->first;
  memory::Tier& tier = *harness.shared.memory_tier;
  tier.drop_reclaimed(key, *tier.find(key, memory::Tier::Use::read));
  std::swap(queue().values, other);
  queue().resume();
  ASSERT_EQ(client.reply()->entry(0), EntryStatus::ok);
  std::swap(queue().values, other);
  EXPECT_TRUE(reads_back(1, 2));
}

TEST_F(GatewayMemory, FailedPutEntersTheTierOnlyIfItsValueIsImmutable) {
  queue().store_failure = card::IoStatus::error;
  EXPECT_EQ(store(1, 1), EntryStatus::not_stored);
  EXPECT_EQ(connector.call(inline_put({2}, kLength, 1))->entry(0), EntryStatus::not_stored);
  harness.route({});
  EXPECT_EQ(connector.call(inline_put({3}, kLength, 1))->entry(0), EntryStatus::not_stored);
  EXPECT_EQ(in_memory({1, 2, 3}), 0b110U);
}

TEST_F(GatewayMemory, MemoryOnlyPutTouchesNoCardAndIsNotAcknowledged) {
  const Bytes put = with_status(inline_put({1, 2}, kLength, 1), wire::kMemoryOnly);
  EXPECT_EQ(client.call(put)->entry(0), EntryStatus::not_stored);
  EXPECT_EQ(in_memory({1, 2}), 0U) << "the client's values may change";
  EXPECT_EQ(connector.call(put)->entry(0), EntryStatus::not_stored);
  EXPECT_TRUE(connector_reads({1, 2}));
  EXPECT_EQ(commands(card::IoOp::store), 0);
  EXPECT_EQ(harness.counter(Counter::puts), 0U);
}

TEST_F(GatewayMemory, CopyFromAPeerWaitsInTheTierAndNotOnTheHeap) {
  harness.route({"C1"});
  ASSERT_EQ(connector.call(inline_put({1, 2}, kLength, 1))->entry(0), EntryStatus::ok);
  empty_tier({1, 2});
  const auto routing = make_routing({"C0", "C1"});
  routing->own = mask_of(0);
  harness.worker.set_routing(routing);
  queue().hold_op = card::IoOp::store;
  client.send(request(Opcode::put, 9, buffer, kLength));
  wait_held(1);
  EXPECT_TRUE(connector_reads({1, 2}));
  EXPECT_EQ(harness.shared.prefix_copies.load(), 2U);
  EXPECT_TRUE(harness.run_until([&] { return harness.shared.inline_memory->used() == 0; }));
  queue().resume();
  EXPECT_TRUE(harness.run_until([&] { return queue().values.size() == 3; }));
}

TEST_F(GatewayMemory, EveryHitRefreshesASoftwareCardWithoutARead) {
  queue().is_software = true;
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  for (int hits = 1; hits <= 3; ++hits) {
    EXPECT_TRUE(hits == 1 ? exists(1) : reads_back(1, 1));
    EXPECT_TRUE(harness.run_until([&] { return commands(card::IoOp::exist) == hits; }));
  }
  EXPECT_EQ(commands(card::IoOp::retrieve), 0);
}

TEST_F(GatewayMemory, HardwareCardIsRefreshedByARetrieveUnlessRecentlyUsed) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  ASSERT_TRUE(connector.call(with_status(inline_put({2}, kLength, 1), wire::kMemoryOnly)));
  EXPECT_TRUE(reads_back(1, 1) && connector_reads({2}) && connector_reads({2}));
  EXPECT_TRUE(harness.run_until([&] { return harness.counter(Counter::prefix_blocks_refreshed) == 1; }));
  harness.run_loop(20);
  EXPECT_EQ(commands(card::IoOp::retrieve), 1);
  EXPECT_EQ(commands(card::IoOp::exist), 0);
}

TEST_F(GatewayMemoryOfSharedCards, OnlyImmutableValuesAreServedFromMemory) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  ASSERT_EQ(connector.call(inline_put({2}, kLength, 1))->entry(0), EntryStatus::ok);
  queue().values.clear();  // as by another gateway
  EXPECT_FALSE(exists(1) || exists(2));
  EXPECT_TRUE(connector_reads({2}));
  ASSERT_EQ(remove(2), EntryStatus::ok);
  EXPECT_EQ(in_memory({1, 2}), 0U);
}

}  // namespace
}  // namespace akv::gateway::test
