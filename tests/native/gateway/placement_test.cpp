// Requests across four cards: finding blocks, placing them and copying prefixes.
#include <gtest/gtest.h>
#include <pthread.h>

#include <bit>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

class GatewayPlacement : public GatewayTransfer {
 protected:
  static constexpr std::uint32_t kBlockBytes = 100;

  explicit GatewayPlacement(Limits limits = test_limits()) : GatewayTransfer(limits) {
    harness.route(kAllCards);
  }

  void store(const Keys& keys, const Keys& prefix = {}, std::uint32_t length = kBlockBytes) {
    const auto reply = client.call(inline_put(keys, length, 1, prefix));
    for (std::size_t i = 0; i < keys.size(); ++i)
      ASSERT_EQ(reply->entry(i), EntryStatus::ok);
  }
  // Stores the keys while only one card is connected. Their hints point to that card afterwards.
  void store_on(Slot slot, const Keys& keys, std::uint32_t length = kBlockBytes) {
    for (ScriptedQueue& card : harness.cards.queues)
      card.is_ready = &card == &queue(slot);
    store(keys, {}, length);
    for (ScriptedQueue& card : harness.cards.queues)
      card.is_ready = true;
  }
  bool reads_back(const Keys& keys, std::uint32_t length = kBlockBytes) {
    return client.call(inline_get(keys, length, 1))->values() == values_of(keys, length);
  }
  EntryStatus remove(unsigned key) { return client.call(keys_frame(Opcode::remove, {key}, 1))->entry(0); }
  // Returns the cards that have all of the keys.
  SlotMask holders(const Keys& keys) {
    SlotMask mask = 0;
    for (Slot slot = 0; slot < ScriptedCards::kCount; ++slot) {
      const auto stored = [&](unsigned key) {
        return queue(slot).values.contains(deriver_.value_key(engine_key(key)));
      };
      if (std::ranges::all_of(keys, stored)) mask |= mask_of(slot);
    }
    return mask;
  }
  // Makes the keys look as if another gateway had stored them.
  void clear_hints(const Keys& keys) {
    for (const unsigned key : keys)
      harness.shared.hints.remember(hash_of(key), kSlots);
  }
  std::uint64_t hash_of(unsigned key) const {
    return placement_hash(deriver_.value_key({}), engine_key(key));
  }
  static Bytes anchor_frame(const Keys& hashes, std::uint64_t id = 1) {
    return keys_frame(Opcode::anchor, {hashes.back()}, id, 0, {hashes.begin(), hashes.end() - 1});
  }
  void anchor(const Keys& hashes) { ASSERT_EQ(client.call(anchor_frame(hashes))->entry(0), EntryStatus::ok); }
  void store_at(unsigned anchor, const Keys& keys, std::uint16_t flags = 0) {
    const auto status = static_cast<std::uint16_t>(wire::kAnchored | flags);
    ASSERT_EQ(client.call(with_status(inline_put(keys, kBlockBytes, 1, {anchor}), status))->entry(0),
              EntryStatus::ok);
  }
  // Returns the bitmap of an anchored EXISTS of up to 8 keys, once its copies are done.
  unsigned gather(unsigned anchor, const Keys& keys) {
    const auto reply = client.call(keys_frame(Opcode::exists, keys, 1, wire::kAnchored, {anchor}));
    wait_for_copies();
    return reply->number<std::uint8_t>(wire::kExistsReplyBytes);
  }
  std::uint64_t misses(const std::string& reason) {
    return harness.shared.namespace_metrics.snapshot().begin()->second.counters.at("miss_" + reason);
  }
  void wait_for_copies() {
    ASSERT_TRUE(harness.run_until([this] { return harness.shared.prefix_copies.load() == 0; }));
  }

  const Keys dialog = key_range(0, 10);

  static kv::EngineKey engine_key(unsigned number) {
    kv::EngineKey key;
    std::ranges::copy(key_of(number), key.begin());
    return key;
  }

 private:
  kv::KeyDeriver deriver_{"default", {}, kNumDbs};
};

TEST_F(GatewayPlacement, GrowingDialogsStayOnOneCard) {
  SlotMask used = 0;
  for (unsigned first = 0; first < 300; first += 10) {
    for (unsigned length = 0; length < 10; length += 2) {
      clear_hints(key_range(first, length));
      store(key_range(first + length, 2), key_range(first, length));
    }
    EXPECT_EQ(std::popcount(holders(key_range(first, 10))), 1);
    used |= holders({first});
  }
  EXPECT_EQ(used, 0b1111U);
  EXPECT_EQ(commands(card::IoOp::store), 300);
}

TEST_F(GatewayPlacement, NewDialogsFollowCardCapacity) {
  for (ScriptedQueue& card : harness.cards.queues)
    card.capacity = 100U << 20U;
  queue(2).capacity = 700U << 20U;
  for (unsigned key = 0; key < 300; ++key)
    store({key});
  EXPECT_NEAR(queue(2).submitted[card::IoOp::store], 210, 30);
}

TEST_F(GatewayPlacement, FindsSplitDialogWithoutHints) {
  store_on(3, key_range(0, 4));
  store_on(1, key_range(4, 6));
  clear_hints(dialog);
  EXPECT_EQ(match_prefix(key_range(0, 20)), 10U);
  clear_hints(dialog);
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(commands(card::IoOp::retrieve), 10);
}

TEST_F(GatewayPlacement, StaleHintsAreCorrected) {
  store_on(0, dialog);
  harness.route({"C3", "C2", "C1", "C0"});
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(harness.counter(Counter::gets), 10U);
  EXPECT_EQ(harness.counter(Counter::misses), 0U);
  harness.route(kAllCards);
  EXPECT_EQ(match_prefix(dialog), 10U);
  const int before = commands(card::IoOp::exist);
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(commands(card::IoOp::exist), before);
}

TEST_F(GatewayPlacement, GetFallsBackAfterCardError) {
  store_on(2, {1});
  store_on(0, {1});
  queue(0).hold = true;
  client.send(inline_get({1}, kBlockBytes, 1));
  wait_held(1);
  queue(0).fail(0, card::IoStatus::error);
  EXPECT_EQ(client.reply()->values(), values_of({1}, kBlockBytes));
}

TEST_F(GatewayPlacement, GetDeletesCorruptCopyAndFallsBack) {
  store_on(2, {1});
  store_on(0, {1});
  queue(0).values.begin()->second.back() ^= std::byte{1};
  EXPECT_TRUE(reads_back({1}));
  EXPECT_EQ(holders({1}), mask_of(2));
}

TEST_F(GatewayPlacement, GetDoesNotRetryIntoALateBuffer) {
  store_on(2, {1});
  store_on(0, {1});
  queue(0).hold = true;
  client.send(request(Opcode::get, 1, 0, kBlockBytes));
  wait_held(1);
  queue(0).time_out(0);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::late);
  EXPECT_EQ(commands(card::IoOp::retrieve), 1);
}

TEST_F(GatewayPlacement, DeadlineKeepsHitsAndReleaseWaitsForEveryCard) {
  Entries entries;
  for (Slot slot = 0; slot < 3; ++slot) {
    store_on(slot, {slot});
    entries.add(key_of(slot), allocate(kBlockBytes), kBlockBytes);
  }
  queue(1).hold = queue(2).hold = true;
  const auto reply = client.call(with_timeout(frame(Opcode::get, entries.body, 3, 7), 20ms));
  EXPECT_EQ(reply->entry(0), EntryStatus::ok);
  EXPECT_EQ(reply->entry(1), EntryStatus::late);
  EXPECT_EQ(reply->entry(2), EntryStatus::late);
  queue(1).resume();
  expect_no_reply();
  queue(2).resume();
  expect_released(7);
}

TEST_F(GatewayPlacement, FullHitDoesNotWaitForHungCard) {
  store_on(2, dialog);
  clear_hints(dialog);
  queue(0).hold = true;
  EXPECT_EQ(match_prefix(dialog), 10U);
  EXPECT_EQ(harness.counter(Counter::lookup_timeouts), 0U);
}

TEST_F(GatewayPlacement, DeadlineBelowLookupTimeoutLeavesTimeForOtherCards) {
  store_on(2, dialog);
  store_on(0, dialog);
  queue(0).hold = true;
  const auto reply = client.call(with_timeout(keys_frame(Opcode::exists, dialog, 1, wire::kPrefixOnly), 3s));
  EXPECT_EQ(reply->number<std::uint16_t>(0), 10U);
}

TEST_F(GatewayPlacement, AbandonedLookupsHoldNoCredits) {
  store_on(2, dialog);
  queue(0).hold = true;
  for (unsigned id = 0; id < 2 * Limits{}.card_commands; ++id) {
    client.send(keys_frame(Opcode::exists, {99}, id));
    ASSERT_EQ(client.call(cancel_frame(id))->status(), FrameStatus::ok);
  }
  EXPECT_EQ(match_prefix(dialog), 10U);
  queue(0).resume();
  harness.run_loop();
  EXPECT_EQ(queue(0).submitted[card::IoOp::exist], static_cast<int>(Limits{}.card_commands));
}

TEST_F(GatewayPlacement, PipelinedPutsFollowTheirPredecessor) {
  std::vector<Bytes> puts;
  for (const unsigned key : dialog)
    puts.push_back(inline_put({key}, kBlockBytes, key, key_range(0, key)));
  client.send(pipeline(puts));
  for (std::size_t i = 0; i < puts.size(); ++i)
    EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  EXPECT_NE(holders(dialog), 0U);
  EXPECT_EQ(commands(card::IoOp::exist), 4) << "only the first PUT queries the cards";
}

TEST_F(GatewayPlacement, PutFollowsPredecessorThatIsBeingWritten) {
  for (ScriptedQueue& card : harness.cards.queues)
    card.hold_op = card::IoOp::store;
  for (const unsigned key : dialog)
    client.send(inline_put({key}, kBlockBytes, key, key_range(0, key)));
  for (ScriptedQueue& card : harness.cards.queues)
    card.resume();
  EXPECT_NE(holders(dialog), 0U);
}

TEST_F(GatewayPlacement, PipelinedPutsSurviveACancelledPredecessor) {
  for (const unsigned cancelled : {0U, 1U}) {
    const unsigned first = 100 * cancelled;
    std::vector<Bytes> frames;
    for (unsigned id = 0; id < 6; ++id)
      frames.push_back(inline_put({first + id}, kBlockBytes, id, key_range(first, id)));
    frames.push_back(cancel_frame(cancelled));
    client.send(pipeline(frames));
    for (int i = 0; i < 6; ++i) {
      const auto reply = client.reply();
      EXPECT_EQ(reply->entry(0),
                reply->header.request_id == cancelled ? EntryStatus::not_stored : EntryStatus::ok);
    }
    EXPECT_EQ(holders({first + cancelled}), 0U);
    EXPECT_NE(holders(key_range(first + 2, 4)), 0U);
  }
}

TEST_F(GatewayPlacement, DisconnectCancelsPipelinedPuts) {
  queue(0).hold = true;
  for (const unsigned key : dialog)
    client.send(inline_put({key}, kBlockBytes, key, key_range(0, key)));
  client.disconnect();
  EXPECT_TRUE(harness.run_until([this] { return harness.counter(Counter::lost_cancelled) == 10; }));
  EXPECT_EQ(commands(card::IoOp::store), 0);
}

TEST_F(GatewayPlacement, DeleteFailsWhileACardIsUnavailable) {
  store_on(0, {1});
  store_on(2, {1});
  queue(2).is_ready = false;
  EXPECT_EQ(remove(1), EntryStatus::not_stored);
  EXPECT_EQ(holders({1}), mask_of(2));
  queue(2).is_ready = queue(2).hold = true;
  EXPECT_EQ(client.call(with_timeout(keys_frame(Opcode::remove, {1}, 1), 20ms))->entry(0),
            EntryStatus::not_stored);
  queue(2).resume();
  EXPECT_EQ(remove(1), EntryStatus::ok);
  EXPECT_EQ(holders({1}), 0U);
}

TEST_F(GatewayPlacement, PopularPrefixSpreadsToEveryCard) {
  store(dialog);
  for (unsigned key = 100; key < 200; ++key) {
    store({key}, dialog);
    wait_for_copies();
    EXPECT_NE(holders(dialog) & holders({key}), 0U);
  }
  EXPECT_EQ(holders(dialog), 0b1111U);
  EXPECT_EQ(harness.counter(Counter::prefix_blocks_copied), 30U);
  const CounterValues own = harness.shared.namespace_metrics.snapshot().begin()->second.counters;
  EXPECT_EQ(own.at("bytes_copied"), 30 * own.at("bytes_written") / own.at("stored"));
  EXPECT_EQ(harness.counter(Counter::bytes_copied), own.at("bytes_copied"));
}

class GatewayReadCopies : public GatewayPlacement {
 protected:
  static constexpr std::uint32_t kLargeBytes = 512U << 10U;

  // Reads in pieces, as clients do.
  void restore(unsigned blocks, int times, std::uint32_t length = kLargeBytes) {
    for (int i = 0; i < times; ++i) {
      ASSERT_EQ(match_prefix(key_range(0, blocks)), blocks);
      for (const Keys& piece : {key_range(0, 8), key_range(8, blocks - 8)})
        ASSERT_EQ(client.call(inline_get(piece, length, 1))->entry(0), EntryStatus::ok);
      wait_for_copies();
    }
  }
};

TEST_F(GatewayReadCopies, EighthVoteEarnsACopyThatLaterReadsUse) {
  store_on(2, dialog, kLargeBytes);
  restore(10, 56);
  EXPECT_EQ(holders(dialog), mask_of(2));
  restore(10, 1);
  const SlotMask copy = holders(dialog) & ~mask_of(2);
  ASSERT_EQ(std::popcount(copy), 1);
  EXPECT_EQ(queue(2).values.size(), dialog.size()) << "the votes are spent";
  restore(10, 63);
  EXPECT_EQ(std::popcount(holders(dialog)), 2);
  EXPECT_GT(queue(static_cast<Slot>(std::countr_zero(copy))).submitted[card::IoOp::retrieve], 0);
}

TEST_F(GatewayReadCopies, LookupInPiecesEarnsOneWholeCopy) {
  store_on(2, dialog, kLargeBytes);
  for (int i = 0; i < 57; ++i) {
    ASSERT_EQ(match_prefix(key_range(0, 4)), 4U);
    for (const unsigned first : {4U, 7U}) {
      const auto piece = keys_frame(Opcode::exists, key_range(first, 3), 1, wire::kPrefixOnly, {first - 1});
      ASSERT_EQ(client.call(piece)->number<std::uint16_t>(0), 3U);
    }
    for (const unsigned first : {0U, 5U})
      ASSERT_EQ(client.call(inline_get(key_range(first, 5), kLargeBytes, 1))->entry(0), EntryStatus::ok);
    wait_for_copies();
  }
  EXPECT_EQ(std::popcount(holders(dialog)), 2);
  EXPECT_EQ(harness.counter(Counter::prefix_blocks_copied), 10U);
}

TEST_F(GatewayReadCopies, PiecesOfAnExistsJoinInAnyOrder) {
  store_on(2, key_range(0, 12), kLargeBytes);
  std::array firsts{0U, 4U, 8U};
  for (int i = 0; i < 57; ++i) {
    for (const unsigned first : firsts) {
      const Keys previous = first == 0 ? Keys{} : Keys{first - 1};
      const auto piece = keys_frame(Opcode::exists, key_range(first, 4), 1, 0, previous);
      ASSERT_EQ(client.call(piece)->number<std::uint16_t>(0), 4U);
    }
    std::ranges::next_permutation(firsts);
    for (const unsigned first : {0U, 6U})
      ASSERT_EQ(client.call(inline_get(key_range(first, 6), kLargeBytes, 1))->entry(0), EntryStatus::ok);
    wait_for_copies();
  }
  EXPECT_EQ(std::popcount(holders(key_range(0, 12))), 2);
  EXPECT_EQ(harness.counter(Counter::prefix_blocks_copied), 12U);
}

TEST_F(GatewayReadCopies, HitThatEndsInsideAGetEarnsACopy) {
  store_on(2, key_range(0, 12), kLargeBytes);
  for (int i = 0; i < 57; ++i) {
    ASSERT_EQ(match_prefix(dialog), 10U);
    ASSERT_EQ(client.call(inline_get(key_range(8, 4), kLargeBytes, 1))->entry(0), EntryStatus::ok);
    wait_for_copies();
  }
  EXPECT_EQ(std::popcount(holders(dialog)), 2);
}

TEST_F(GatewayReadCopies, GrowingDialogEarnsNoCopy) {
  store_on(2, key_range(0, 20), kLargeBytes);
  for (unsigned blocks = 9; blocks < 20; ++blocks)
    restore(blocks, 9);
  EXPECT_EQ(harness.counter(Counter::prefix_blocks_copied), 0U);
}

TEST_F(GatewayReadCopies, LookupsAloneDoNotVote) {
  store_on(2, dialog, kLargeBytes);
  for (int i = 0; i < 100; ++i)
    EXPECT_EQ(match_prefix(dialog), 10U);
  EXPECT_EQ(commands(card::IoOp::store), 10);
}

TEST_F(GatewayReadCopies, SmallReadsDoNotVote) {
  store_on(2, dialog);
  restore(10, 100, kBlockBytes);
  EXPECT_EQ(commands(card::IoOp::store), 10);
}

TEST_F(GatewayPlacement, PartsFollowTheirAnchor) {
  SlotMask used = 0;
  for (unsigned first = 0; first < 3000; first += 100) {
    for (const unsigned length : {3U, 8U, 5U}) {
      clear_hints(key_range(first, length));
      anchor(key_range(first, length));
      clear_hints(key_range(first, length));
      store_at(first + length - 1, {first + 50 + length});
    }
    EXPECT_EQ(std::popcount(holders(key_range(first, 8))), 1);
    EXPECT_EQ(holders({first + 53, first + 55, first + 58}), holders({first + 7}));
    used |= holders({first + 7});
  }
  EXPECT_EQ(used, 0b1111U);
  EXPECT_EQ(harness.counter(Counter::puts), 90U) << "markers are not blocks";
}

TEST_F(GatewayPlacement, ExtendingAnAnchorCostsOnlyItsNewBlocks) {
  store_on(2, dialog);
  const auto lookups = commands(card::IoOp::exist);
  Keys prefix = key_range(9, 100);
  prefix.push_back(9);
  ASSERT_EQ(client.call(keys_frame(Opcode::anchor, {109}, 1, wire::kAnchored, prefix))->entry(0),
            EntryStatus::ok);
  wait_for_copies();
  EXPECT_EQ(holders(key_range(0, 110)), mask_of(2));
  EXPECT_EQ(commands(card::IoOp::exist), lookups + 1);
  EXPECT_EQ(commands(card::IoOp::store), 110);
}

TEST_F(GatewayPlacement, ExistsNamesTheCard) {
  store_on(1, {1});
  store_on(2, {2});
  const auto card_of = [this](const Keys& keys, std::uint16_t status, const Keys& prefix = {}) {
    return client.call(keys_frame(Opcode::exists, keys, 1, status, prefix))->number<std::uint32_t>(4);
  };
  EXPECT_EQ(card_of({1, 7, 2, 8}, 0), card_id("C2"));
  EXPECT_EQ(card_of({1, 7, 2}, wire::kPrefixOnly), card_id("C1"));
  EXPECT_EQ(card_of({7}, 0), 0U);
  EXPECT_EQ(card_of({7}, wire::kAnchored, {2}), card_id("C2"));
  harness.route({"C0"});
  EXPECT_EQ(card_of({7}, wire::kAnchored, {2}), card_id("C0"));
}

TEST_F(GatewayPlacement, PartsWithoutAStoredAnchorStillMeet) {
  for (const unsigned key : dialog)
    store_at(99, {key});
  EXPECT_NE(holders(dialog), 0U);
}

TEST_F(GatewayPlacement, SingleCardNeedsNoMarkers) {
  harness.route({"C0"});
  anchor(dialog);
  store_at(9, {100});
  EXPECT_EQ(gather(9, {100, 101}), 0b01U);
  EXPECT_EQ(commands(card::IoOp::store), 1);
}

TEST_F(GatewayPlacement, CreditNeverMovesTheBranchThatEarnsIt) {
  for (unsigned first = 0; first < 1000; first += 100) {
    store_on(2, {first});
    anchor(key_range(first, 20));
    wait_for_copies();
    EXPECT_EQ(holders({first + 19}), mask_of(2));
    EXPECT_EQ(std::popcount(holders({first})), 2);
  }
}

TEST_F(GatewayPlacement, ConcurrentRanksEarnCreditOnce) {
  anchor(dialog);
  std::vector<Bytes> ranks;
  for (unsigned rank = 0; rank < 16; ++rank)
    ranks.push_back(anchor_frame(key_range(0, 12), rank));
  client.send(pipeline(ranks));
  for (std::size_t i = 0; i < ranks.size(); ++i)
    EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  wait_for_copies();
  EXPECT_EQ(std::popcount(holders({0})), 1);
  EXPECT_EQ(holders({11}), holders({0}));
}

TEST_F(GatewayPlacement, NextTurnReunitesRanksThatChoseDifferentCards) {
  store_on(0, dialog);
  store_on(0, {100});
  store_on(3, dialog);
  store_on(3, {200}, 20'000);
  anchor(key_range(0, 11));
  EXPECT_EQ(gather(10, {101, 100}), 0b10U);
  EXPECT_EQ(gather(10, {201, 200}), 0b10U);
  EXPECT_EQ(holders({100, 200}), holders({10}));
  EXPECT_EQ(harness.counter(Counter::exists_keys), 0U);
}

TEST_F(GatewayPlacement, WritersSearchOnceForAbsentKeysAndReadersAlways) {
  const Keys sparse = key_range(100, 8);
  store_on(1, dialog);
  store_on(2, {102});
  EXPECT_EQ(gather(9, sparse), 0b100U);
  EXPECT_EQ(holders({102}), mask_of(1) | mask_of(2));
  const int before = commands(card::IoOp::exist);
  EXPECT_EQ(gather(9, sparse), 0b100U);
  EXPECT_EQ(commands(card::IoOp::exist) - before, 1 + 8) << "only the anchor's card is asked";

  // As if another gateway had stored them.
  store_on(1, {100});
  store_on(3, {101});
  for (const unsigned key : {100U, 101U})
    harness.shared.hints.remember_absent(hash_of(key));
  EXPECT_EQ(gather(9, sparse), 0b101U);
  EXPECT_TRUE(reads_back({101}));
  EXPECT_EQ(gather(9, sparse), 0b111U);
  EXPECT_TRUE(contains(holders({100, 101, 102}), 1));
}

TEST_F(GatewayPlacement, DrainMovesAllPartsToOneCard) {
  const auto routing = make_routing(kAllCards);
  routing->draining = mask_of(0);
  for (unsigned first = 0; first < 1000; first += 100) {
    harness.route(kAllCards);
    store_on(0, key_range(first, 10));
    store_on(0, {first + 50, first + 60});
    harness.worker.set_routing(routing);
    anchor(key_range(first, 11));
    EXPECT_EQ(gather(first + 10, {first + 50, first + 51}), 0b01U);
    EXPECT_EQ(gather(first + 10, {first + 60, first + 61}), 0b01U);
    store_at(first + 10, {first + 51, first + 61});
    wait_for_copies();
    EXPECT_EQ(holders({first + 50, first + 60}), holders(key_range(first, 11)) | mask_of(0));
    EXPECT_EQ(holders({first + 51, first + 61}), holders(key_range(first, 11)));
  }
}

TEST_F(GatewayPlacement, TrailingBlocksFormNoChain) {
  harness.route({"C1"});
  store_at(9, {100, 101}, wire::kTrailing);
  ASSERT_EQ(queue(1).values.size(), 2U);
  for (const auto& [key, value] : queue(1).values) {
    kv::Envelope envelope;
    ASSERT_EQ(kv::decode(std::span(value).first<kv::kEnvelopeBytes>(), envelope), kv::Mismatch::none);
    EXPECT_EQ(envelope.link, kv::Link{.flags = kv::kTrailingFlag});
  }
}

TEST_F(GatewayPlacement, CopiesBlocksOfDifferentSizes) {
  queue(1).max_value = 4096 + 64;
  store_on(0, {0}, 10);
  store_on(2, {1}, 20'000);
  store_on(1, {2});
  store({3}, {0, 1, 2});
  wait_for_copies();
  harness.route({"C1"});
  EXPECT_TRUE(reads_back({0}, 10));
  EXPECT_TRUE(reads_back({1}, 20'000));
  EXPECT_TRUE(reads_back({2, 3}));
}

// Cards 0 and 2 have the dialog. Its hints point to card 0, which hangs.
class GatewayHungCard : public GatewayPlacement {
 protected:
  GatewayHungCard() : GatewayPlacement(short_lookup_timeout()) {}
  static Limits short_lookup_timeout() {
    Limits limits = test_limits();
    limits.lookup_timeout = 4ms;
    return limits;
  }
  void SetUp() override {
    GatewayPlacement::SetUp();
    store_on(2, dialog);
    store_on(0, dialog);
    queue(0).hold = true;
  }
};

TEST_F(GatewayHungCard, LookupWaitsOnceAndRedirectsTheGet) {
  EXPECT_EQ(match_prefix(key_range(0, 20)), 10U);
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(harness.counter(Counter::lookup_timeouts), 1U);
  EXPECT_EQ(harness.counter(Counter::exists_unanswered), 1U);
  EXPECT_EQ(misses("lookup_timeout"), 10U);
}

TEST_F(GatewayHungCard, GetWithoutHintsReadsFromHealthyCards) {
  clear_hints(dialog);
  EXPECT_EQ(client.call(inline_get(key_range(0, 11), kBlockBytes, 1))->values(),
            values_of(dialog, kBlockBytes));
  EXPECT_EQ(harness.counter(Counter::miss_timeout), 1U);
}

TEST_F(GatewayHungCard, StallLeavesNoHoleWhereAHintWasLost) {
  queue(2).values.clear();
  queue(0).hold = false;
  queue(0).latency = 50ms;
  clear_hints({4});
  EXPECT_TRUE(reads_back(dialog));
}

TEST_F(GatewayHungCard, PutsAvoidIt) {
  for (unsigned key = 100; key < 120; ++key) {
    store({key});
    store({key + 100}, dialog);
  }
  EXPECT_EQ(queue(0).submitted[card::IoOp::store], 10);
}

TEST_F(GatewayHungCard, PartsAvoidIt) {
  anchor(key_range(0, 11));
  EXPECT_EQ(gather(10, {100, 5}), 0b10U);
  store_at(10, {100});
  EXPECT_EQ(holders({10, 100}), mask_of(2));
  EXPECT_EQ(gather(10, {101}), 0U);
  EXPECT_FALSE(harness.shared.hints.was_absent(hash_of(101))) << "the hung card may have it";
}

TEST_F(GatewayHungCard, CardThatIsOnlyBusyKeepsItsHitsAndDialogs) {
  queue(2).values.clear();
  queue(0).hold = false;
  queue(0).latency = 20ms;
  queue(0).slow = {.progressing = true, .congested = true};
  clear_hints(dialog);
  EXPECT_EQ(match_prefix(dialog), 10U);
  EXPECT_EQ(gather(9, {8, 100}), 0b01U);
  store({10}, dialog);
  EXPECT_EQ(holders({10}), mask_of(0));
}

TEST_F(GatewayPlacement, DialogOnAnIdleCardDoesNotWaitForACongestedOne) {
  store_on(1, dialog);
  queue(0).hold = true;
  queue(0).slow = {.progressing = true, .congested = true};
  EXPECT_EQ(match_prefix(key_range(0, 11)), 10U);
  EXPECT_EQ(gather(9, {8, 100}), 0b01U);
  store({10}, dialog);
  EXPECT_EQ(misses("lookup_declined"), 1U);
  EXPECT_TRUE(reads_back(key_range(0, 11)));
}

TEST_F(GatewayPlacement, CongestedCardIsAskedBehindASharedPrefix) {
  store_on(0, dialog);
  clear_hints(dialog);
  store_on(1, key_range(0, 7));
  queue(0).slow = {.progressing = true, .congested = true};
  EXPECT_EQ(match_prefix(dialog), 10U);
}

// Card 0 is known to be slow, and has the dialog.
class GatewaySlowCard : public GatewayPlacement {
 protected:
  void SetUp() override {
    GatewayPlacement::SetUp();
    store_on(0, dialog);
    queue(0).slow = {.any = true, .lookups = true};
  }
};

TEST_F(GatewaySlowCard, OtherDialogsDoNotWaitForIt) {
  queue(0).hold = true;
  for (unsigned first = 100; first < 1100; first += 10) {
    EXPECT_EQ(match_prefix(key_range(first, 10)), 0U);
    store(key_range(first, 4));
    store(key_range(first + 4, 2), key_range(first, 4));
    EXPECT_EQ(match_prefix(key_range(first, 10)), 6U);
  }
  EXPECT_EQ(queue(0).submitted[card::IoOp::store], 10);
  EXPECT_EQ(queue(0).held.size(), 64U) << "background lookups are bounded";
}

TEST_F(GatewaySlowCard, SharedPrefixIsFoundOnAnotherCard) {
  store_on(2, dialog);
  for (const unsigned key : dialog)
    harness.shared.hints.remember(hash_of(key), 0);
  queue(0).hold = true;
  EXPECT_EQ(match_prefix(key_range(0, 20)), 10U);
}

TEST_F(GatewaySlowCard, ItsDialogsKeepTheirHits) {
  EXPECT_EQ(match_prefix(key_range(0, 20)), 10U);
  clear_hints(dialog);
  EXPECT_TRUE(reads_back(dialog));
}

TEST_F(GatewaySlowCard, DialogOfAnotherGatewayIsFoundByTheSecondLookup) {
  clear_hints(dialog);
  EXPECT_EQ(match_prefix(dialog), 0U);
  harness.run_loop();
  EXPECT_EQ(match_prefix(dialog), 10U);
}

TEST_F(GatewaySlowCard, GrowingDialogMovesWhole) {
  store({10}, dialog);
  wait_for_copies();
  EXPECT_NE(holders(key_range(0, 11)), 0U);
  EXPECT_FALSE(contains(holders({10}), 0));
}

TEST_F(GatewaySlowCard, AllCardsAreUsedIfAllAreSlow) {
  for (ScriptedQueue& card : harness.cards.queues)
    card.slow = queue(0).slow;
  clear_hints(dialog);
  EXPECT_EQ(match_prefix(dialog), 10U);
  store({10}, dialog);
  EXPECT_EQ(holders({10}), mask_of(0));
}

TEST_F(GatewayPlacement, LookupsOvertakeARestoreThatFillsTheQueue) {
  harness.route({"C0"});
  store(dialog);
  queue(0).hold_op = card::IoOp::retrieve;
  send_many(Opcode::get, 2 * Limits{}.card_commands, kBlockBytes);
  harness.run_loop();
  const auto reply = client.call(keys_frame(Opcode::exists, dialog, 2, wire::kPrefixOnly));
  ASSERT_TRUE(reply);
  EXPECT_EQ(reply->number<std::uint16_t>(0), 10U);
}

TEST_F(GatewayPlacement, FailedPutTriesTheOtherCards) {
  queue(0).store_failure = card::IoStatus::error;
  queue(1).store_failure = card::IoStatus::no_space;
  queue(2).store_failure = card::IoStatus::disconnected;
  for (unsigned first = 0; first < 200; first += 10) {
    store(key_range(first, 3));
    anchor(key_range(first + 3, 3));
    store_at(first + 9, {first + 6});
    EXPECT_EQ(holders(key_range(first, 7)), mask_of(3));
  }
  queue(3).store_failure = card::IoStatus::error;
  const int before = commands(card::IoOp::store);
  EXPECT_EQ(client.call(inline_put({999}, kBlockBytes, 1))->entry(0), EntryStatus::not_stored);
  EXPECT_EQ(commands(card::IoOp::store) - before, 4);
}

TEST_F(GatewayPlacement, PartlyFailedPutMovesItsWholeDialog) {
  store_on(0, dialog);
  queue(0).hold_op = card::IoOp::store;
  client.send(inline_put({10, 11}, kBlockBytes, 1, dialog));
  wait_held(2);
  queue(0).complete(0);
  queue(0).fail(0, card::IoStatus::error);
  EXPECT_EQ(client.reply()->entry(1), EntryStatus::ok);
  wait_for_copies();
  EXPECT_NE(holders(key_range(0, 12)), 0U);
}

TEST_F(GatewayPlacement, FailedPipelinedPutsMoveTogether) {
  queue(0).store_failure = queue(1).store_failure = card::IoStatus::error;
  for (unsigned first = 0; first < 200; first += 10) {
    std::vector<Bytes> puts;
    for (unsigned i = 0; i < 10; ++i)
      puts.push_back(inline_put({first + i}, kBlockBytes, i, key_range(first, i)));
    client.send(pipeline(puts));
    for (std::size_t i = 0; i < puts.size(); ++i)
      EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
    EXPECT_NE(holders(key_range(first, 10)), 0U);
  }
}

TEST_F(GatewayPlacement, RetriedPutKeepsItsBufferQuarantined) {
  store_on(0, {1});
  queue(0).hold_op = card::IoOp::store;
  client.send(request(Opcode::put, 1, 0, kBlockBytes, 7));
  wait_held(1);
  queue(0).time_out(0);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::late);
  EXPECT_EQ(std::popcount(holders({1})), 2);
  queue(0).drain();
  expect_released(7);
}

class GatewayPutChain : public GatewayPlacement {
 protected:
  static constexpr unsigned kPuts = 10'000;

  GatewayPutChain() : GatewayPlacement(many_credits()) {}
  static Limits many_credits() {
    Limits limits = test_limits();
    limits.credits = kPuts;
    return limits;
  }
};

// A stack frame per PUT would overflow this stack.
// Threat model: a tenant cannot crash the gateway by truncating a shared memory region or sending a long
// chain of PUTs.
TEST_F(GatewayPutChain, ResumesInConstantStackSpace) {
  for (ScriptedQueue& card : harness.cards.queues)
    card.hold = true;
  for (unsigned key = 1; key <= kPuts; ++key)
    client.send(inline_put({key}, 1, key, {key - 1}));
  harness.run_loop();
  for (ScriptedQueue& card : harness.cards.queues)
    card.hold = false;
  pthread_attr_t attributes;
  ::pthread_attr_init(&attributes);
  ::pthread_attr_setstacksize(&attributes, 1U << 20U);
  pthread_t thread{};
  const auto resume = [](void* argument) -> void* {
    auto& gateway = *static_cast<Harness*>(argument);
    for (ScriptedQueue& card : gateway.cards.queues)
      card.resume();
    gateway.run_loop();
    return nullptr;
  };
  ASSERT_EQ(::pthread_create(&thread, &attributes, resume, &harness), 0);
  ::pthread_join(thread, nullptr);
  ::pthread_attr_destroy(&attributes);
  for (unsigned key = 1; key <= kPuts; ++key)
    ASSERT_EQ(client.reply()->entry(0), EntryStatus::ok);
  EXPECT_NE(holders(key_range(1, kPuts)), 0U);
}

// Keys 0 to 2 form a dialog. The copy of key 0 from card 0 to card 1 is waiting for its Retrieve.
class GatewayPrefixCopy : public GatewayPlacement {
 protected:
  void SetUp() override {
    GatewayPlacement::SetUp();
    store_on(0, {0});
    store_on(1, {1});
    queue(0).hold_op = card::IoOp::retrieve;
    store({2}, {0, 1});
    wait_held(1);
  }
  void advance_to_store() {
    queue(1).hold_op = card::IoOp::store;
    queue(0).resume();
    wait_held(1, 1);
  }
  void expect_failure_and_repair() {
    wait_for_copies();
    EXPECT_EQ(harness.counter(Counter::prefix_copies_failed), 1U);
    queue(0).drain();
    queue(1).drain();
    EXPECT_EQ(holders({0, 1, 2}), 0U);
    EXPECT_TRUE(reads_back({0, 1, 2}));
    store({3}, {0, 1, 2});
    wait_for_copies();
    EXPECT_EQ(holders({0, 1, 2, 3}), mask_of(1));
  }
};

TEST_F(GatewayPrefixCopy, NextPutRepairsTimedOutRead) {
  queue(0).time_out(0);
  expect_failure_and_repair();
}

TEST_F(GatewayPrefixCopy, NextPutRepairsFailedWrite) {
  advance_to_store();
  queue(1).fail(0, card::IoStatus::no_space);
  expect_failure_and_repair();
}

TEST_F(GatewayPrefixCopy, DuplicateJobIsDropped) {
  store({3}, {0, 1, 2});
  EXPECT_EQ(harness.shared.prefix_copies.load(), 1U);
}

TEST_F(GatewayPrefixCopy, CorruptBlockIsNotCopied) {
  queue(0).values.begin()->second.back() ^= std::byte{1};
  queue(0).resume();
  wait_for_copies();
  EXPECT_FALSE(contains(holders({0}), 1));
}

TEST_F(GatewayPrefixCopy, BlockDeletedDuringTheReadIsNotCopied) {
  const auto before = queue(0).values;
  client.send(keys_frame(Opcode::remove, {0}, 1));
  wait_held(2);
  queue(0).complete(1);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  // Complete the Retrieve with the value from before the DELETE.
  const auto after = std::exchange(queue(0).values, before);
  queue(0).resume();
  queue(0).values = after;
  wait_for_copies();
  EXPECT_EQ(holders({0}), 0U);
  EXPECT_EQ(harness.counter(Counter::prefix_blocks_copied), 0U);
}

TEST_F(GatewayPrefixCopy, BlockDeletedDuringTheWriteIsRemoved) {
  advance_to_store();
  EXPECT_EQ(remove(0), EntryStatus::ok);
  queue(1).resume();
  wait_for_copies();
  EXPECT_EQ(holders({0}), 0U);
}

TEST_F(GatewayPlacement, WritesNeverLookLikeDeletions) {
  WriteCounters& write_counters = harness.shared.write_counters;
  const Keys keys = key_range(0, 10'000);
  for (const unsigned key : keys)
    write_counters.begin_write(write_counters.hash(engine_key(key)));
  for (const unsigned key : keys)
    ASSERT_TRUE(write_counters.current(write_counters.deletion_hash(engine_key(key))).has_value());
}

// The dialog was looked up once while card 0 drains, and its copy to card 1 is waiting for its Retrieves.
class GatewayEvacuation : public GatewayPlacement {
 protected:
  void SetUp() override {
    GatewayPlacement::SetUp();
    store_on(0, dialog, kLength);
    drain({"C0", "C1"}, mask_of(0));
    queue(0).hold_op = card::IoOp::retrieve;
    ASSERT_TRUE(client.call(keys_frame(Opcode::exists, dialog, 1)));
    wait_held(dialog.size());
  }
  void drain(const std::vector<std::string>& serials, SlotMask draining) {
    const auto routing = make_routing(serials);
    routing->draining = draining;
    harness.worker.set_routing(routing);
  }
  void advance_to_store() {
    queue(1).hold_op = card::IoOp::store;
    queue(0).resume();
    wait_held(dialog.size(), 1);
  }
  // Has the effect of a write to another key that shares the counter.
  void count_write(std::uint64_t hash) {
    harness.shared.write_counters.begin_write(hash);
    harness.shared.write_counters.end_write(hash);
  }
  void expect_result(SlotMask cards, std::uint64_t failures = 0) {
    queue(0).drain();
    queue(1).drain();
    wait_for_copies();
    EXPECT_EQ(holders(dialog), cards);
    EXPECT_EQ(harness.counter(Counter::drain_failures), failures);
  }

  static constexpr std::uint32_t kLength = 5000;  // more than the first read allows for
};

TEST_F(GatewayEvacuation, StoresInPromptOrder) {
  advance_to_store();
  queue(1).complete(0);
  EXPECT_TRUE(contains(holders({0}), 1));
}

TEST_F(GatewayEvacuation, SurvivesAnUnrelatedWriteDuringTheRead) {
  for (std::size_t i = 0; i < dialog.size(); ++i)
    queue(0).complete(0);
  wait_held(dialog.size());
  count_write(harness.shared.write_counters.hash(engine_key(3)));
  expect_result(mask_of(0) | mask_of(1));
}

TEST_F(GatewayEvacuation, SurvivesAnUnrelatedDeleteDuringTheStore) {
  advance_to_store();
  count_write(harness.shared.write_counters.deletion_hash(engine_key(3)));
  expect_result(mask_of(0) | mask_of(1));
}

TEST_F(GatewayEvacuation, DoesNotBringBackADeletedBlock) {
  advance_to_store();
  EXPECT_EQ(remove(3), EntryStatus::ok);
  expect_result(0);
}

TEST_F(GatewayEvacuation, RetriesWithTheCardsThatAreWritableByThen) {
  drain({"C0", "C1", "C2"}, mask_of(0) | mask_of(1));
  queue(0).time_out(0);
  expect_result(mask_of(0) | mask_of(2));
}

TEST_F(GatewayEvacuation, CountsOneFailureIfTheCardStopsEarly) {
  queue(0).is_ready = false;
  queue(0).fail(0, card::IoStatus::timeout);
  expect_result(mask_of(0), 1);
}

// Card 1 is this server's own. Card 0, of another server, has the dialog.
class GatewayOwnCard : public GatewayPlacement {
 protected:
  explicit GatewayOwnCard(Limits limits = test_limits()) : GatewayPlacement(limits) {}
  void SetUp() override {
    GatewayPlacement::SetUp();
    own(0b0010);
    store_on(0, dialog);
  }
  void own(SlotMask cards, SlotMask draining = 0) {
    const auto routing = make_routing(kAllCards);
    routing->own = cards;
    routing->draining = draining;
    harness.worker.set_routing(routing);
  }
  int remote_reads() { return queue(0).submitted[card::IoOp::retrieve]; }
  void hang_other_servers() {
    for (const std::size_t slot : {0U, 2U, 3U})
      queue(slot).hold = true;
  }
};

TEST_F(GatewayOwnCard, StoresAndLocalHitsDoNotWaitForOtherServers) {
  hang_other_servers();
  anchor({100, 101});
  EXPECT_EQ(gather(101, {0, 1}), 0U);
  store_at(101, {0, 1});
  store(key_range(2, 8), {0, 1});
  clear_hints(dialog);
  EXPECT_EQ(match_prefix(dialog), 10U);
  clear_hints(dialog);
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(holders(dialog), 0b0011U);
}

TEST_F(GatewayOwnCard, CopyKeepsTheEnvelopesAndNeedsNoSecondRead) {
  queue(0).max_value = 4096 + kv::kEnvelopeBytes;
  queue(1).max_value = 4096 + kv::kEnvelopeBytes;
  store_on(0, {20, 21}, 10'000);
  const int before = remote_reads();
  for (int turn = 0; turn < 2; ++turn) {
    EXPECT_TRUE(reads_back(dialog));
    EXPECT_TRUE(reads_back({20, 21}, 10'000));
    wait_for_copies();
  }
  EXPECT_EQ(queue(1).values, queue(0).values);
  EXPECT_EQ(remote_reads() - before, 10 + 2 * 3);
  EXPECT_EQ(harness.counter(Counter::prefix_blocks_copied), 12U);
}

TEST_F(GatewayOwnCard, OwnCardIsReadEvenIfAnotherAnswersFirst) {
  store_on(1, {0, 1, 2, 6, 7});
  clear_hints(dialog);
  queue(1).latency = 2ms;
  EXPECT_EQ(match_prefix(dialog), 10U);
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(remote_reads(), 5);
}

TEST_F(GatewayOwnCard, ReadersOfOneValueShareOneCopyAndDoNotWaitForIt) {
  queue(1).hold = true;
  for (int rank = 0; rank < 8; ++rank)
    EXPECT_TRUE(reads_back(dialog));
  queue(1).resume();
  wait_for_copies();
  EXPECT_EQ(queue(1).submitted[card::IoOp::store], 10);
}

TEST_F(GatewayOwnCard, BufferMayBeReusedAfterTheReply) {
  queue(1).hold = true;
  ASSERT_EQ(get(0, 0, kBlockBytes), EntryStatus::ok);
  fill(0, Bytes(kBlockBytes));
  queue(1).resume();
  wait_for_copies();
  queue(0).values.clear();
  EXPECT_TRUE(reads_back({0}));
}

TEST_F(GatewayOwnCard, BufferThatChangesDuringTheGetIsNotCopied) {
  queue(0).hold = true;
  client.send(request(Opcode::get, 0, 0, kBlockBytes));
  wait_held(1);
  queue(0).deliver_part(0, kv::kEnvelopeBytes + 50);
  fill(0, Bytes(10));
  queue(0).resume();
  ASSERT_EQ(client.reply()->entry(0), EntryStatus::ok);
  wait_for_copies();
  EXPECT_TRUE(queue(1).values.empty());
  EXPECT_EQ(harness.counter(Counter::prefix_copies_failed), 1U);
}

TEST_F(GatewayOwnCard, DeleteOvertakesRunningAndQueuedCopies) {
  queue(1).hold_op = card::IoOp::store;
  EXPECT_TRUE(reads_back({0}));
  wait_held(1, 1);
  EXPECT_TRUE(reads_back({1}));
  EXPECT_EQ(remove(0), EntryStatus::ok);
  EXPECT_EQ(remove(1), EntryStatus::ok);
  queue(1).resume();
  wait_for_copies();
  EXPECT_TRUE(queue(1).values.empty());
}

TEST_F(GatewayOwnCard, ClearOvertakesCopies) {
  queue(1).hold = true;
  EXPECT_TRUE(reads_back(dialog));
  ASSERT_TRUE(harness.shared.namespaces.clear("default"));
  queue(1).resume();
  wait_for_copies();
  EXPECT_EQ(match_prefix(dialog), 0U);
}

TEST_F(GatewayOwnCard, CopyIsShedWithoutMemoryAndTheNextPutFetchesTheValues) {
  auto half = harness.shared.inline_memory->reserve(harness.shared.limits.inline_bytes / 2);
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(harness.counter(Counter::prefix_copies_failed), 10U);
  half = {};
  store({10}, dialog);
  wait_for_copies();
  EXPECT_TRUE(reads_back(dialog));
  EXPECT_EQ(holders(key_range(0, 11)), 0b0010U);
  EXPECT_EQ(remote_reads(), 20);
}

TEST_F(GatewayOwnCard, PutFetchesNothingThatIsBeingCopiedOrStored) {
  queue(1).hold_op = card::IoOp::store;
  EXPECT_TRUE(reads_back({0, 1}));
  client.send(
      pipeline({inline_put({2}, kBlockBytes, 1, {0, 1}), inline_put({3}, kBlockBytes, 2, {0, 1, 2})}));
  harness.run_loop(50);
  queue(1).resume();
  wait_for_copies();
  EXPECT_EQ(remote_reads(), 2);
}

TEST_F(GatewayOwnCard, CopiesJoinTheirDialogAmongSeveralOwnCards) {
  own(0b1110);
  for (Slot slot = 1; slot < 4; ++slot) {
    const Keys chat = key_range(100U * slot, 10);
    store_on(slot, {chat[0]});
    store_on(0, chat);
    EXPECT_EQ(match_prefix(chat), 10U);
    for (const unsigned key : chat)
      EXPECT_TRUE(reads_back({key}));
    wait_for_copies();
    EXPECT_EQ(holders(chat), mask_of(0) | mask_of(slot));
  }
}

TEST_F(GatewayOwnCard, DialogsAreSpreadWhileTheOwnCardIsUnwell) {
  unsigned key = 100;
  const auto expect_spread = [&] {
    SlotMask used = 0;
    for (int i = 0; i < 30; ++i) {
      store({++key});
      used |= holders({key});
    }
    EXPECT_EQ(used, 0b1101U);
    EXPECT_TRUE(reads_back(dialog));
    wait_for_copies();
    EXPECT_TRUE(queue(1).values.empty());
  };
  queue(1).is_ready = false;
  expect_spread();
  queue(1).is_ready = true;
  queue(1).slow.any = true;
  expect_spread();
  queue(1).slow.any = false;
  own(0b0010, /*draining=*/0b0010);
  expect_spread();
  own(0b0010);
  queue(1).store_failure = card::IoStatus::no_space;
  expect_spread();
}

class GatewayHungPeer : public GatewayOwnCard {
 protected:
  GatewayHungPeer() : GatewayOwnCard(short_lookup_timeout()) {}
  static Limits short_lookup_timeout() {
    Limits limits = test_limits();
    limits.lookup_timeout = 4ms;
    return limits;
  }
  void SetUp() override {
    GatewayOwnCard::SetUp();
    store(local_prefix);
    queue(1).slow.progressing = true;
    hang_other_servers();
  }

  const Keys local_prefix = key_range(0, 6);
};

TEST_F(GatewayHungPeer, LookupAndGetDeliverTheLocalPrefix) {
  EXPECT_EQ(match_prefix(dialog), 6U);
  queue(0).slow = {.any = true, .lookups = true};
  EXPECT_EQ(client.call(inline_get(dialog, kBlockBytes, 1))->values(), values_of(local_prefix, kBlockBytes));
}

TEST_F(GatewayHungPeer, BusyPeerCannotUseUpTheTimeOfTheLocalPrefix) {
  queue(0).slow.progressing = true;
  clear_hints(dialog);
  client.send(inline_get(dialog, kBlockBytes, 1));
  ASSERT_TRUE(harness.run_until([&] { return !queue(0).held.empty(); }));
  EXPECT_EQ(client.call(cancel_frame(1))->values(), values_of(local_prefix, kBlockBytes));
}

// Card 0 makes progress, but answers later than the lookup timeout.
class GatewayLatePeer : public GatewayHungPeer {
 protected:
  void SetUp() override {
    GatewayHungPeer::SetUp();
    queue(2).is_ready = false;
    queue(3).is_ready = false;
    queue(0).slow = {.progressing = true, .congested = true};
    clear_hints(dialog);
  }
  void answer_late() {
    const TimePoint late = monotonic_now() + 2 * harness.shared.limits.lookup_timeout;
    ASSERT_TRUE(harness.run_until([&] { return monotonic_now() > late; }));
    queue(0).resume();
    harness.run_loop(50);
  }
};

TEST_F(GatewayLatePeer, OtherDialogsWaitForTheTimeoutAndThenNotAtAll) {
  EXPECT_EQ(match_prefix({0, 1, 100, 101}), 2U);
  answer_late();
  queue(0).hold = true;
  EXPECT_EQ(match_prefix({0, 1, 100, 101}), 2U);
  EXPECT_EQ(match_prefix({200, 201}), 0U);
  EXPECT_EQ(harness.counter(Counter::lookup_timeouts), 1U);
}

TEST_F(GatewayLatePeer, NextLookupWaitsForItsDialog) {
  EXPECT_EQ(match_prefix(dialog), 6U);
  answer_late();
  queue(0).latency = 20ms;
  EXPECT_EQ(match_prefix(dialog), 10U);
  clear_hints(dialog);
  EXPECT_TRUE(reads_back(dialog));
}

TEST_F(GatewayOwnCard, BusyPeerThatAnswersInTimeKeepsItsHits) {
  queue(0).slow = {.progressing = true, .congested = true};
  queue(0).latency = 2ms;
  clear_hints(dialog);
  EXPECT_EQ(match_prefix(dialog), 10U);
}

class GatewayYieldingCopies : public GatewayOwnCard {
 protected:
  explicit GatewayYieldingCopies(std::chrono::milliseconds wait = 1h) : GatewayOwnCard(limits_with(wait)) {}
  static Limits limits_with(std::chrono::milliseconds wait) {
    Limits limits = test_limits();
    limits.copy_delay = wait;
    limits.copy_timeout = wait;
    return limits;
  }
  void restore_during_get() {
    store_on(2, {100});
    queue(2).hold = true;
    client.send(inline_get({100}, kBlockBytes, 2));
    EXPECT_TRUE(reads_back(dialog));
    harness.run_loop(50);
  }
  void restore_during_put() {
    queue(1).hold_op = card::IoOp::store;
    client.send(inline_put({100}, kBlockBytes, 2));
    EXPECT_TRUE(reads_back(dialog));
    harness.run_loop(50);
  }
  void expect_copied() {
    wait_for_copies();
    EXPECT_EQ(holders(dialog), 0b0011U);
  }
  arena::Reservation fill_heap() {
    return harness.shared.inline_memory->reserve(harness.shared.limits.inline_bytes / 4);
  }
};

TEST_F(GatewayYieldingCopies, WaitForAGet) {
  restore_during_get();
  EXPECT_EQ(queue(1).submitted[card::IoOp::store], 0);
  queue(2).resume();
  expect_copied();
}

TEST_F(GatewayYieldingCopies, RunDuringAGetBeforeMemoryRunsOut) {
  restore_during_get();
  const auto used = fill_heap();
  expect_copied();
  queue(2).resume();
}

TEST_F(GatewayYieldingCopies, WaitForAPutEvenIfMemoryRunsOut) {
  const auto used = fill_heap();
  restore_during_put();
  EXPECT_EQ(queue(1).submitted[card::IoOp::store], 1);
  queue(1).resume();
  expect_copied();
}

class GatewayOverdueCopies : public GatewayYieldingCopies {
 protected:
  GatewayOverdueCopies() : GatewayYieldingCopies(2ms) {}
};

TEST_F(GatewayOverdueCopies, RunDuringAGet) {
  restore_during_get();
  expect_copied();
  queue(2).resume();
}

TEST_F(GatewayOverdueCopies, AreShedDuringAPut) {
  restore_during_put();
  wait_for_copies();
  EXPECT_EQ(harness.counter(Counter::prefix_copies_failed), 10U);
  queue(1).resume();
}

}  // namespace
}  // namespace akv::gateway::test
