// Results of GET after writes, deletes and plan changes.
#include <gtest/gtest.h>

#include <map>
#include <random>
#include <vector>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

TEST_F(GatewayBlock, GetReportsTooSmallBuffer) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  const auto reply = client.call(request(Opcode::get, 1, buffer, kLength - 1, 1));
  EXPECT_EQ(reply->entry(0), EntryStatus::too_small);
  EXPECT_EQ(reply->number<std::uint32_t>(4), kLength);
}

TEST_F(GatewayBlock, PutReplacesTheValue) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  store(1, 2);
  EXPECT_TRUE(reads_back(1, 2));
}

TEST_F(GatewayBlock, DeleteRemovesTheValue) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  EXPECT_EQ(remove(1), EntryStatus::ok);
  EXPECT_FALSE(exists(1));
  EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
}

TEST_F(GatewayBlock, GetAfterPutIgnoresAnEarlierRead) {
  store(1, 1);
  const auto other = allocate(kLength);
  const auto before = put_overtakes_get(other);
  client.send(request(Opcode::get, 1, other, kLength, 12));
  wait_held(2);
  const auto after = std::exchange(queue().values, before);
  queue().complete(0);
  ASSERT_EQ(client.reply()->header.request_id, 10U);
  queue().values = after;
  queue().complete(0);
  ASSERT_EQ(client.reply()->header.request_id, 12U);
  EXPECT_EQ(content(other, kLength), payload_of(kLength, 2));
}

TEST_F(GatewayBlock, LatePutTakesEffectWhenItReachesTheCard) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  const auto source = allocate(kLength);
  fill(source, payload_of(kLength, 2));
  queue().hold = true;
  client.send(request(Opcode::put, 1, source, kLength, 10));
  advance_to_overwrite(0);
  queue().time_out(0);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::late);
  queue().hold = false;
  EXPECT_TRUE(reads_back(1, 1));
  queue().release_late();
  expect_released(10);
  EXPECT_TRUE(reads_back(1, 2));
}

TEST_F(GatewayBlock, CorruptBlockIsAMissUntilItIsStoredAgain) {
  store(1, 1);
  queue().values.begin()->second.back() ^= std::byte{1};
  EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_payload_crc), 1U);
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
}

TEST_F(GatewayBlock, NamespacesAreIsolated) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  TestClient other(harness);
  ASSERT_TRUE(other.hello(0, "other"));
  const Bytes entry = Entries().add(key_of(1), 0, kLength, wire::kRegionInline).body;
  EXPECT_EQ(other.call(frame(Opcode::get, entry, 1, 2))->entry(0), EntryStatus::miss);
  EXPECT_EQ(other.call(frame(Opcode::exists, key_of(1), 1, 3))->number<std::uint16_t>(0), 0U);
}

TEST_F(GatewayBlock, CardThatLeftWhileBusyRejoins) {
  store(1, 1);
  for (const bool completes_before_rejoin : {true, false}) {
    store(1, 1);
    EXPECT_TRUE(reads_back(1, 1));
    queue().hold = true;
    client.send(request(Opcode::get, 2, buffer, kLength, 10));
    wait_held(1);
    harness.route({});
    if (completes_before_rejoin) queue().resume();
    harness.run_loop();
    harness.route({"C0"});
    queue().resume();
    EXPECT_EQ(client.reply()->header.request_id, 10U);
    queue().values.clear();
    EXPECT_FALSE(exists(1));
    EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
  }
}

TEST_F(GatewayBlock, ReadSurvivesARejoinOfItsCard) {
  store(1, 1);
  queue().hold = true;
  client.send(request(Opcode::get, 1, buffer, kLength, 10));
  wait_held(1);
  harness.route({});
  harness.route({"C0"});
  queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  queue().values.clear();
  EXPECT_FALSE(exists(1));
}

TEST_F(GatewayBlock, NumDbsSelectsTheKeyspace) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  harness.route({"C0"}, 64);
  EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
  harness.route({"C0"}, 128);
  EXPECT_TRUE(reads_back(1, 1));
}

TEST_F(GatewayBlock, GreedySessionDelaysOthersByOneQuantum) {
  TestClient greedy(harness);
  ASSERT_TRUE(greedy.hello(0));
  queue().hold = true;
  for (unsigned batch = 0; batch < 4; ++batch) {
    Bytes keys;
    for (unsigned i = 0; i < 4096; ++i)
      append(keys, key_of(4096 * batch + i));
    greedy.send(frame(Opcode::exists, keys, 4096, 10 + batch));
  }
  ASSERT_TRUE(harness.run_until([&] { return queue().held.size() == Limits{}.card_commands; }));
  client.send(request(Opcode::get, 99'999, buffer, kLength, 1));
  harness.run_loop(5);
  const unsigned limit = Limits{}.card_commands + kExistsPerQuantum + 2;
  unsigned completed = 0;
  while (harness.counter(Counter::misses) == 0 && completed <= limit) {
    queue().complete(0);
    ++completed;
    harness.run_loop(1);
  }
  EXPECT_LE(completed, limit);
  EXPECT_EQ(harness.counter(Counter::misses), 1U);
}

TEST_F(GatewayBlock, DeleteOfAnEvictedBlockSucceeds) {
  store(1, 1);
  EXPECT_TRUE(reads_back(1, 1));
  queue().values.clear();
  EXPECT_EQ(remove(1), EntryStatus::ok);
  EXPECT_FALSE(exists(1));
  EXPECT_EQ(get(1, buffer, kLength), EntryStatus::miss);
}

// Two sessions send random requests, which the card completes in random order. Every hit must be a value that
// the card held at some time between the request and its reply.
class GatewayModel : public GatewayBlock {
 protected:
  struct PendingGet {
    unsigned key;
    std::size_t first_snapshot;
  };
  static constexpr unsigned kKeys = 3;
  static constexpr std::uint32_t kSize = 600;

  static Bytes put_version(unsigned key, unsigned seed, std::uint64_t id) {
    Bytes body = Entries().add(key_of(key), 0, kSize, wire::kRegionInline).body;
    append(body, payload_of(kSize, seed));
    return frame(Opcode::put, body, 1, id);
  }
  std::map<unsigned, Bytes> snapshot() {
    std::map<unsigned, Bytes> values;
    for (const auto& [card_key, value] : queue().values) {
      kv::Envelope envelope;
      EXPECT_EQ(kv::decode(std::span<const std::byte>(value).first<kv::kEnvelopeBytes>(), envelope),
                kv::Mismatch::none);
      for (unsigned key = 0; key < kKeys; ++key) {
        if (std::ranges::equal(key_of(key), envelope.key)) values[key] = {value.begin() + 64, value.end()};
      }
    }
    return values;
  }
  void record_snapshot() { history_.push_back(snapshot()); }
  bool card_held_value(const PendingGet& get, const Bytes& value) {
    for (std::size_t step = get.first_snapshot; step < history_.size(); ++step) {
      if (history_[step][get.key] == value) return true;
    }
    return false;
  }
  void check_replies(TestClient& session, std::map<std::uint64_t, PendingGet>& gets) {
    while (session.receive() && !session.received.empty()) {
      const auto reply = session.reply();
      ASSERT_TRUE(reply);
      const auto get = gets.find(reply->header.request_id);
      if (get == gets.end()) continue;
      const bool hit = reply->status() == FrameStatus::ok && reply->entry(0) == EntryStatus::ok;
      const Bytes value = hit ? reply->values() : Bytes();
      if (hit) {
        ASSERT_TRUE(card_held_value(get->second, value)) << "stale or wrong block of key " << get->second.key;
      }
      gets.erase(get);
    }
  }
  void advance_card(std::mt19937& random) {
    if (!queue().late.empty() && random() % 4 == 0) return queue().release_late();
    if (queue().held.empty()) return;
    const std::size_t index = random() % queue().held.size();
    if (random() % 16 == 0) return queue().time_out(index);
    queue().complete(index);
  }

  std::vector<std::map<unsigned, Bytes>> history_;
};

TEST_F(GatewayModel, NeverReturnsAStaleOrWrongBlock) {
  std::mt19937 random(11);
  TestClient second(harness);
  ASSERT_TRUE(second.hello(0));
  TestClient* const clients[] = {&client, &second};
  std::map<std::uint64_t, PendingGet> gets[2];
  queue().hold = true;
  std::uint64_t id = 100;
  unsigned seed = 1;
  record_snapshot();
  for (int step = 0; step < 10'000; ++step) {
    const auto session = static_cast<unsigned>(random() % 2);
    const auto key = static_cast<unsigned>(random() % kKeys);
    const auto action = static_cast<unsigned>(random() % 20);
    ++id;
    if (action < 5) {
      gets[session][id] = {key, history_.size() - 1};
      clients[session]->send(inline_get({key}, kSize, id));
    } else if (action == 5) {
      clients[session]->send(put_version(key, seed++, id));
    } else if (action == 6) {
      clients[session]->send(frame(Opcode::remove, key_of(key), 1, id));
    } else if (action == 7) {
      clients[session]->send(cancel_frame(id - random() % 8));
    } else {
      advance_card(random);
      record_snapshot();
    }
    harness.run_loop(1);
    for (unsigned i = 0; i < 2; ++i) {
      ASSERT_NO_FATAL_FAILURE(check_replies(*clients[i], gets[i]));
    }
  }
  EXPECT_GT(harness.counter(Counter::hits), 100U);
}

}  // namespace
}  // namespace akv::gateway::test
