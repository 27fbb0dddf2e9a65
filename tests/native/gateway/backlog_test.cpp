// The values that wait in the memory tier for their card: their order, their bound, and their losses.
#include <gtest/gtest.h>

#include <numeric>

#include "gateway/memory_fixture.hpp"
#include "kv/tenant_names.hpp"
#include "memory/reclaim.hpp"

namespace akv::gateway::test {
namespace {

constexpr unsigned kAnchor = 900;

Keys range_of(unsigned first, unsigned count) {
  Keys keys(count);
  std::iota(keys.begin(), keys.end(), first);
  return keys;
}

class GatewayBacklog : public GatewayMemory {
 protected:
  // Two thirds of the tier.
  static constexpr unsigned kLimitBlocks = 42;

  // Returns true if the gateway takes the values.
  bool give(const Keys& keys, Keys prefix = {}, unsigned anchor = kAnchor, TestClient* sender = nullptr) {
    prefix.push_back(anchor);
    Bytes put = with_status(inline_put(keys, kLength, 1, prefix), wire::kMemoryOnly | wire::kAnchored);
    if (!tenant.empty()) put = for_tenant(put, tenant);
    const auto reply = (sender != nullptr ? *sender : connector).call(put);
    EXPECT_EQ(reply->entry(0), EntryStatus::not_stored);
    return reply->body.back() != std::byte{0};
  }
  // Fills the backlog with one dialog, whose first Store the card holds.
  void fill_backlog() {
    queue().hold_op = card::IoOp::store;
    ASSERT_TRUE(give({1}));
    wait_held(1);
    ASSERT_TRUE(give(range_of(2, kLimitBlocks - 1), {1}));
  }
  void finish_backlog() {
    ASSERT_TRUE(harness.run_until([&] {
      queue().resume();
      return waiting() == 0;
    }));
  }
  std::uint64_t waiting() { return harness.shared.backlog.usage().blocks; }
  Keys on_card(const Keys& keys, std::size_t card = 0) {
    Keys found;
    std::ranges::copy_if(keys, std::back_inserter(found),
                         [&](unsigned key) { return queue(card).values.contains(card_key(key)); });
    return found;
  }
  // Stores for a tenant until the backlog has no room, and returns the number of blocks that joined it.
  std::uint64_t flood(std::string name) {
    tenant = std::move(name);
    queue().hold_op = card::IoOp::store;
    const std::uint64_t before = waiting();
    for (unsigned key = 1; key <= 2 * kLimitBlocks; ++key) {
      const std::uint64_t queued = waiting();
      give({key}, range_of(1, key - 1));
      if (waiting() == queued) break;
    }
    return waiting() - before;
  }

  std::string tenant;  // for which give() stores
};

TEST_F(GatewayBacklog, ValuesHitWhileTheyWaitAndReachTheCardAfterTheirSessionHasClosed) {
  queue().hold_op = card::IoOp::store;
  ASSERT_TRUE(give({1, 2}));
  EXPECT_EQ(match_prefix({1, 2, 3}), 2U);
  EXPECT_TRUE(connector_reads({1, 2}));
  EXPECT_EQ(harness.counter(Counter::stored), 0U);
  harness.worker.close_sessions();
  finish_backlog();
  EXPECT_EQ(on_card({1, 2}), Keys({1, 2}));
  EXPECT_EQ(harness.counter(Counter::stored), 2U);
  EXPECT_EQ(harness.counter(Counter::bytes_written), 2 * kLength);
}

TEST_F(GatewayBacklog, FragmentedValueIsReadableFromTheCard) {
  queue().max_value = 4096 + 64;
  ASSERT_TRUE(give({1, 2}));
  finish_backlog();
  empty_tier({1, 2});
  EXPECT_TRUE(connector_reads({1, 2}));
}

TEST_F(GatewayBacklog, WritesBesideTheRunningPutOfAClient) {
  queue().hold_op = card::IoOp::store;
  client.send(request(Opcode::put, 9, buffer, kLength));
  wait_held(1);
  ASSERT_TRUE(give({1}));
  wait_held(2);
}

TEST_F(GatewayBacklog, YieldsToReadsFromItsCard) {
  ASSERT_EQ(store(9, 9), EntryStatus::ok);
  empty_tier({9});
  queue().hold_op = card::IoOp::retrieve;
  client.send(request(Opcode::get, 9, buffer, kLength));
  wait_held(1);
  ASSERT_TRUE(give({1}));
  harness.run_loop(20);
  EXPECT_EQ(commands(card::IoOp::store), 1);
  finish_backlog();
  EXPECT_EQ(on_card({1}), Keys({1}));
}

TEST_F(GatewayBacklog, DialogIsWrittenInOrderAndAnotherDoesNotWaitForIt) {
  queue().hold_op = card::IoOp::store;
  ASSERT_TRUE(give({1}));
  wait_held(1);
  ASSERT_TRUE(give({2}, {1}) && give({3}, {2}) && give({7}, {}, kAnchor + 1));
  wait_held(2);
  EXPECT_EQ(queue().held[1]->key, card_key(7));
  queue().complete(0);
  wait_held(3);
  EXPECT_EQ(queue().held[1]->key, card_key(2));
  EXPECT_EQ(queue().held[2]->key, card_key(3));
}

TEST_F(GatewayBacklog, PrefixThatOnlyTheTierHasIsWrittenFirstAndOnlyOnce) {
  ASSERT_EQ(connector.call(inline_put({1, 2, 3}, kLength, 1))->entry(0), EntryStatus::ok);
  queue().values.erase(card_key(2));
  queue().values.erase(card_key(3));
  ASSERT_TRUE(give({4}, {1, 2, 3}) && give({4}, {1, 2, 3}));
  finish_backlog();
  EXPECT_EQ(on_card({1, 2, 3, 4}), Keys({1, 2, 3, 4}));
  EXPECT_EQ(commands(card::IoOp::store), 3 + 3);
}

TEST_F(GatewayBacklog, FullBacklogRefusesValuesUntilItsCardIsBehindAndThenDropsTheEndsOfDialogs) {
  fill_backlog();
  const unsigned dropped = kLimitBlocks + 1;
  ASSERT_TRUE(harness.run_until([&] { return give({dropped}, {kLimitBlocks}); }));
  EXPECT_EQ(harness.counter(Counter::lost_backlog_full), 1U);
  EXPECT_EQ(waiting(), kLimitBlocks);
  finish_backlog();

  ASSERT_TRUE(give({dropped + 1}, {dropped}));
  finish_backlog();
  EXPECT_EQ(on_card(range_of(1, dropped + 1)), range_of(1, kLimitBlocks));
  EXPECT_EQ(harness.counter(Counter::lost_behind_gap), 1U);
  EXPECT_EQ(match_prefix(range_of(1, dropped + 1)), dropped + 1);

  ASSERT_TRUE(give({dropped + 2}, range_of(1, dropped + 1)));
  finish_backlog();
  EXPECT_EQ(on_card(range_of(1, dropped + 2)).size(), dropped + 2) << "a whole prefix repairs the dialog";
}

TEST_F(GatewayBacklog, OneNamespaceLeavesRoomForAnother) {
  fill_backlog();
  TestClient neighbour(harness);
  ASSERT_TRUE(neighbour.hello(0, "neighbour", wire::kFeatureImmutableValues));
  EXPECT_TRUE(give(range_of(1, 8), {}, kAnchor, &neighbour));
  EXPECT_EQ(waiting(), kLimitBlocks + 8);
}

TEST_F(GatewayBacklog, FloodingTenantLeavesRoomForItsSiblingsAndTheNamespaceGainsNothing) {
  EXPECT_GT(flood("flooding"), kLimitBlocks / 2);
  EXPECT_GE(flood("quiet"), kLimitBlocks / 6);
  for (int i = 0; i < 8; ++i)
    flood("t" + std::to_string(i));
  flood("");
  EXPECT_LE(waiting(), kLimitBlocks);
}

TEST_F(GatewayBacklog, ClearOfATenantDropsOnlyItsWaitingValues) {
  const std::uint64_t cleared = flood("cleared");
  const std::uint64_t kept = flood("kept");
  ASSERT_TRUE(harness.shared.namespaces.clear(kv::full_name("default", "cleared")));
  finish_backlog();
  const auto listed = harness.shared.tenants.snapshot(harness.shared.namespace_metrics);
  EXPECT_EQ(listed.at(kv::full_name("default", "kept")).counters.at("stored"), kept);
  EXPECT_LT(listed.at(kv::full_name("default", "cleared")).counters.at("stored"), cleared);
  EXPECT_EQ(harness.counter(Counter::lost_puts), harness.counter(Counter::lost_backlog_full));
}

TEST_F(GatewayBacklog, NewWaitingValuesAreNotEvicted) {
  fill_backlog();
  for (unsigned key = 100; key < 300; ++key)
    ASSERT_TRUE(connector.call(with_status(inline_put({key}, kLength, 1), wire::kMemoryOnly)));
  EXPECT_EQ(match_prefix(range_of(1, kLimitBlocks)), kLimitBlocks);
  finish_backlog();
  EXPECT_EQ(on_card(range_of(1, kLimitBlocks)).size(), kLimitBlocks);
  EXPECT_TRUE(harness.run_until([&] { return in_memory({kLimitBlocks}) == 0; }))
      << "the eviction is only delayed";
}

TEST_F(GatewayBacklog, ValueWithoutAPageIsRefusedAndItsLookupWaitsForTheBacklog) {
  queue().hold_op = card::IoOp::store;
  ASSERT_TRUE(give({1}));
  wait_held(1);
  harness.shared.memory_tier->set_capacity(0);
  connector.send(keys_frame(Opcode::exists, {1, 2}, 5, wire::kAnchored, {kAnchor}));
  harness.run_loop(20);
  connector.receive();
  EXPECT_TRUE(connector.received.empty());
  finish_backlog();
  EXPECT_EQ(connector.reply()->number<std::uint16_t>(0), 1U);
  EXPECT_FALSE(give({2}, {1}));
}

TEST_F(GatewayBacklog, ReclaimedValueIsAMissAndEndsItsDialogUntilItIsStoredAgain) {
  queue().hold_op = card::IoOp::store;
  ASSERT_TRUE(give({1}));
  wait_held(1);
  ASSERT_TRUE(give({2}, {1}));
  memory::test::reclaim_all_pages();
  const Bytes refill = with_status(inline_put({3}, kLength, 1), wire::kMemoryOnly);
  ASSERT_TRUE(harness.run_until([&] { return connector.call(refill) && in_memory({3}) == 1; }));
  ASSERT_TRUE(give({3}, {2}));
  finish_backlog();
  EXPECT_EQ(on_card({1, 2, 3}), Keys({1}));
  EXPECT_EQ(harness.counter(Counter::lost_behind_gap), 2U);
  EXPECT_EQ(match_prefix({1, 2, 3}), 1U);

  ASSERT_TRUE(harness.run_until([&] { return give({2, 3}, {1}); }));
  finish_backlog();
  EXPECT_EQ(on_card({1, 2, 3}), Keys({1, 2, 3}));
}

TEST_F(GatewayBacklog, DeleteAppliesToAValueThatWaitsOrIsBeingWritten) {
  queue().hold_op = card::IoOp::store;
  ASSERT_TRUE(give({1}));
  wait_held(1);
  ASSERT_TRUE(give({2}, {1}));
  ASSERT_EQ(remove(1), EntryStatus::ok);
  ASSERT_EQ(remove(2), EntryStatus::ok);
  finish_backlog();
  EXPECT_TRUE(queue().values.empty());
  EXPECT_FALSE(exists(1) || exists(2));
}

class GatewayBacklogRetired : public GatewayBacklog, public testing::WithParamInterface<bool> {};

TEST_P(GatewayBacklogRetired, ClearOrNewSecretDropsTheWaitingValues) {
  fill_backlog();
  if (GetParam()) {
    ASSERT_TRUE(harness.shared.namespaces.clear("default"));
    EXPECT_FALSE(exists(1));
  } else {
    harness.shared.secrets.replace({{"default", kv::Secret{}}});
  }
  finish_backlog();
  EXPECT_EQ(commands(card::IoOp::store), 1);
  EXPECT_EQ(harness.counter(Counter::lost_puts), 0U);
}

INSTANTIATE_TEST_SUITE_P(IsClear, GatewayBacklogRetired, testing::Bool());

TEST_F(GatewayBacklog, WaitsForACardThatIsAwayOrFails) {
  harness.route({});
  ASSERT_TRUE(give({1, 2}));
  harness.run_loop(20);
  queue().store_failure = card::IoStatus::error;
  harness.route({"C0"});
  ASSERT_TRUE(harness.run_until([&] { return commands(card::IoOp::store) >= 2 && queue().held.empty(); }));
  queue().store_failure.reset();
  finish_backlog();
  EXPECT_EQ(on_card({1, 2}), Keys({1, 2}));
  EXPECT_EQ(harness.counter(Counter::lost_puts), 0U);
}

TEST_F(GatewayBacklog, AnchorWaitsForNoCardAndKeepsItsDialogOnOne) {
  harness.route({"C0", "C1"});
  queue(0).hold = queue(1).hold = true;
  constexpr unsigned kDialogs = 12;
  for (unsigned first = 0; first < kDialogs * 10; first += 10) {
    const unsigned hash = 500 + first;
    const Bytes anchor = keys_frame(Opcode::anchor, {hash}, 1, wire::kMemoryOnly);
    const Bytes extension =
        keys_frame(Opcode::anchor, {hash + 1}, 1, wire::kMemoryOnly | wire::kAnchored, {hash, hash});
    ASSERT_EQ(connector.call(anchor)->entry(0), EntryStatus::ok);
    ASSERT_TRUE(give({first}, {}, hash));
    ASSERT_EQ(connector.call(extension)->entry(0), EntryStatus::ok);
    ASSERT_TRUE(give({first + 1}, {first}, hash + 1) && give({first + 2}, {}, hash + 1));
  }
  queue(1).resume();
  finish_backlog();
  for (unsigned first = 0; first < kDialogs * 10; first += 10) {
    const Keys dialog{first, first + 1, first + 2, 500 + first, 501 + first};
    const bool is_on_first = on_card(dialog, 0) == dialog && on_card(dialog, 1).empty();
    EXPECT_TRUE(is_on_first || (on_card(dialog, 1) == dialog && on_card(dialog, 0).empty())) << first;
  }
  EXPECT_FALSE(queue(0).values.empty() || queue(1).values.empty());
}

}  // namespace
}  // namespace akv::gateway::test
