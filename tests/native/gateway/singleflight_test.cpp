// Concurrent GETs of one block: the leader reads it from the card and the followers copy it.
#include <gtest/gtest.h>

#include "gateway/fixtures.hpp"
#include "gateway/io/drr_scheduler.hpp"

namespace akv::gateway::test {
namespace {

// Key 1 is stored in three segments, and the card holds all commands.
class GatewaySingleflight : public GatewayCache {
 protected:
  void SetUp() override {
    GatewayCache::SetUp();
    queue().max_value = 4096 + 64;
    ASSERT_EQ(store(1, 1), EntryStatus::ok);
    ASSERT_TRUE(peer.hello(0));
    queue().hold = true;
  }
  void start_gets(TestClient& leader, const Bytes& leader_get, TestClient& follower,
                  const Bytes& follower_get) {
    leader.send(leader_get);
    wait_held(1);
    follower.send(follower_get);
    harness.run_loop(5);
    ASSERT_EQ(queue().held.size(), 1U);
  }
  void expect_block(const Reply& reply) {
    EXPECT_EQ(reply.entry(0), EntryStatus::ok);
    EXPECT_EQ(content(buffer, kLength), payload_of(kLength, 1));
  }

  TestClient peer{harness};
};

TEST_F(GatewaySingleflight, FollowerSurvivesLeaderDisconnect) {
  start_gets(peer, inline_get({1}, kLength, 10), client, request(Opcode::get, 1, buffer, kLength, 11));
  peer.disconnect();
  harness.run_loop(5);
  queue().resume();
  const auto reply = client.reply();
  ASSERT_TRUE(reply);
  expect_block(*reply);
  EXPECT_EQ(harness.counter(Counter::miss_cancelled), 1U);
  EXPECT_EQ(harness.counter(Counter::miss_deadline), 0U);
}

TEST_F(GatewaySingleflight, FollowerRetriesIfLeaderBufferIsModified) {
  start_gets(client, request(Opcode::get, 1, buffer, kLength, 10), peer, inline_get({1}, kLength, 11));
  queue().complete(0);
  wait_held(2);
  memory[buffer] ^= std::byte{1};
  queue().resume();
  const auto shared = peer.reply();
  ASSERT_TRUE(shared);
  ASSERT_EQ(shared->entry(0), EntryStatus::ok);
  EXPECT_EQ(shared->values(), payload_of(kLength, 1));
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::miss);
}

TEST_F(GatewaySingleflight, FollowerSurvivesLeaderDeadline) {
  client.send(pipeline(
      {with_timeout(inline_get({1}, kLength, 10), 20ms), request(Opcode::get, 1, buffer, kLength, 11)}));
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::miss);
  queue().resume();
  expect_block(client.reply().value());
}

TEST_F(GatewaySingleflight, FollowerSurvivesLeaderCancel) {
  start_gets(client, request(Opcode::get, 1, buffer, kLength, 10), peer, inline_get({1}, kLength, 11));
  EXPECT_EQ(client.call(cancel_frame(10))->entry(0), EntryStatus::late);
  queue().resume();
  expect_released(10);
  EXPECT_EQ(peer.reply()->values(), payload_of(kLength, 1));
}

TEST_F(GatewaySingleflight, CancelledFollowerBufferIsNotWritten) {
  start_gets(peer, inline_get({1}, kLength, 10), client, request(Opcode::get, 1, buffer, kLength, 11));
  EXPECT_EQ(client.call(cancel_frame(11))->entry(0), EntryStatus::miss);
  fill(buffer, Bytes(kLength));
  queue().resume();
  EXPECT_EQ(peer.reply()->values(), payload_of(kLength, 1));
  EXPECT_EQ(content(buffer, kLength), Bytes(kLength));
  expect_no_reply();
}

class GatewayManyFollowers : public GatewayCache {
 protected:
  GatewayManyFollowers() : GatewayCache(512U << 10U, few_commands()) {}
  static Limits few_commands() {
    Limits limits = test_limits();
    limits.card_commands = 4;
    return limits;
  }
  void start_gets() {
    large = allocate(kLarge);
    fill(large, payload_of(kLarge, 1));
    ASSERT_EQ(put(1, large, kLarge), EntryStatus::ok);
    fill(large, Bytes(kLarge));
    ASSERT_TRUE(leader.hello(0));
    queue().hold = true;
    leader.send(inline_get({1}, kLarge, 10));
    wait_held(1);
    Entries entries;
    for (unsigned i = 0; i < kFollowers; ++i)
      entries.add(key_of(1), large, kLarge);
    client.send(frame(Opcode::get, entries.body, kFollowers, 11));
    harness.run_loop(5);
    ASSERT_EQ(queue().held.size(), 1U);
  }
  [[nodiscard]] std::uint64_t shared_gets() const { return harness.counter(Counter::gets_shared); }

  static constexpr std::uint32_t kLarge = 60'000;
  static constexpr unsigned kFollowers = 60;
  TestClient leader{harness};
  std::uint64_t large{0};
};

TEST_F(GatewayManyFollowers, CopyingYieldsToTheEventLoop) {
  start_gets();
  queue().complete(0);
  harness.run_loop(1);
  EXPECT_EQ(shared_gets(), 0U) << "one iteration copies about 2 MiB at most";
  const auto leader_reply = leader.reply();
  ASSERT_TRUE(leader_reply);
  EXPECT_EQ(leader_reply->values(), payload_of(kLarge, 1));
  const auto reply = client.reply();
  ASSERT_TRUE(reply);
  for (unsigned i = 0; i < kFollowers; ++i)
    EXPECT_EQ(reply->entry(i), EntryStatus::ok);
  EXPECT_EQ(content(large, kLarge), payload_of(kLarge, 1));
  EXPECT_TRUE(harness.worker.idle());
}

TEST_F(GatewayManyFollowers, CopyingIsNotChargedToOtherNamespaces) {
  TestClient other(harness);
  ASSERT_TRUE(other.hello(0, "other"));
  Entries stored;
  stored.add(key_of(5), 0, 100, wire::kRegionInline);
  append(stored.body, payload_of(100, 5));
  ASSERT_EQ(other.call(frame(Opcode::put, stored.body, 1, 2))->entry(0), EntryStatus::ok);
  const Entries cached = Entries().add(key_of(5), 0, 100, wire::kRegionInline);
  ASSERT_EQ(other.call(frame(Opcode::get, cached.body, 1, 3))->entry(0), EntryStatus::ok);

  start_gets();
  constexpr unsigned kQueuedKeys = 4096;
  Bytes keys;
  for (unsigned i = 0; i < kQueuedKeys; ++i)
    append(keys, key_of(100 + i));
  client.send(frame(Opcode::exists, keys, kQueuedKeys, 12));
  wait_held(few_commands().card_commands);
  queue().complete(0);
  ASSERT_TRUE(harness.run_until([this] { return shared_gets() == kFollowers; }));
  ASSERT_TRUE(client.reply());

  Entries two = cached;
  two.add(key_of(5), 0, 100, wire::kRegionInline);
  other.send(frame(Opcode::get, two.body, 2, 4));
  harness.run_loop(5);
  const unsigned limit = few_commands().card_commands + kExistsPerQuantum + 1;
  unsigned completed = 0;
  while (other.received.empty() && completed <= limit) {
    queue().complete(0);
    ++completed;
    harness.run_loop(2);
    other.receive();
  }
  EXPECT_LE(completed, limit);
  queue().resume();
}

}  // namespace
}  // namespace akv::gateway::test
