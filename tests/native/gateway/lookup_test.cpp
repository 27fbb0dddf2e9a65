// The lookup state machine against a model of the cards.
#include <gtest/gtest.h>

#include <algorithm>
#include <random>
#include <utility>

#include "gateway/placement/lookup.hpp"

namespace akv::gateway::test {
namespace {

using Goal = Lookup::Goal;
using Holders = std::vector<SlotMask>;  // per key

constexpr SlotMask kEightCards = 0xFF;
constexpr SlotMask kAllSlots = ~SlotMask{0};

struct LookupCost {
  std::size_t commands{0};
  std::size_t rounds{0};
  std::size_t largest_round{0};
};

// Answers each round in random order and drops the answers that are no longer needed.
LookupCost run_to_end(Lookup& lookup, const Holders& holders, SlotMask hung = 0) {
  std::mt19937 random(1);
  LookupCost cost;
  for (auto round = lookup.next_round(); !round.empty(); round = lookup.next_round()) {
    cost.commands += round.size();
    ++cost.rounds;
    cost.largest_round = std::max(cost.largest_round, round.size());
    std::shuffle(round.begin(), round.end(), random);
    const SlotMask responsive = lookup.responsive();
    for (const Lookup::Query query : round) {
      EXPECT_TRUE(contains(responsive, query.slot));
      if (contains(hung, query.slot)) {
        lookup.exclude(query.slot);
      } else {
        lookup.record(query, contains(holders.at(query.index), query.slot));
      }
      if (lookup.round_satisfied()) break;
    }
  }
  return cost;
}

TEST(GatewayLookup, RandomLayoutsMatchModel) {
  for (unsigned seed = 0; seed < 1500; ++seed) {
    SCOPED_TRACE(seed);
    std::mt19937_64 random(seed);
    const SlotMask slots = seed % 10 == 0 ? kAllSlots : kEightCards << (seed % 57);
    const auto random_cards = [&] { return random() & slots; };
    const SlotMask cards = random_cards();
    const SlotMask hung = random_cards() & random_cards();
    Holders holders;
    for (int run = 0; run < 6; ++run)
      holders.insert(holders.end(), random() % 80, random_cards());
    const auto goal = static_cast<Goal>(seed % 3);
    Lookup lookup(goal, holders.size(), cards, static_cast<Slot>(random() % kSlots));
    run_to_end(lookup, holders, hung);
    for (std::size_t i = 0; i < holders.size(); ++i) {
      const SlotMask reachable = holders[i] & cards & ~hung;
      ASSERT_EQ(lookup.holders(i) & ~reachable, 0U);
      ASSERT_EQ(lookup.holder(i).has_value(), reachable != 0);
      ASSERT_TRUE(goal != Goal::all_holders || lookup.holders(i) == reachable);
      if (reachable != 0) continue;
      ASSERT_EQ(lookup.all_answered(i), (cards & hung) == 0);
      if (goal == Goal::prefix) {
        ASSERT_EQ(lookup.prefix_length(), i);
        break;
      }
    }
  }
}

TEST(GatewayLookup, ChainOnOneCardCostsKeysPlusCards) {
  for (const Goal goal : {Goal::prefix, Goal::every_key}) {
    for (const auto& [cards, count] : {std::pair(kEightCards, 8U), std::pair(kAllSlots, 64U)}) {
      Lookup lookup(goal, 2048, cards);
      const LookupCost cost = run_to_end(lookup, Holders(2048, mask_of(static_cast<Slot>(count - 1))));
      EXPECT_EQ(lookup.prefix_length(), 2048U);
      EXPECT_LE(cost.commands, 2048 + count);
      EXPECT_LE(cost.rounds, 5U);
    }
  }
}

TEST(GatewayLookup, SplitChainCostsOneNarrowBroadcastPerPiece) {
  Holders holders;
  for (const unsigned slot : {63U, 9U, 40U, 0U})
    holders.insert(holders.end(), 512, mask_of(static_cast<Slot>(slot)));
  for (const Goal goal : {Goal::prefix, Goal::every_key}) {
    Lookup lookup(goal, holders.size(), kAllSlots);
    const LookupCost cost = run_to_end(lookup, holders);
    EXPECT_EQ(lookup.prefix_length(), holders.size());
    EXPECT_LE(cost.commands, 3 * holders.size());
  }
}

TEST(GatewayLookup, RoundsOnManyCardsAreBounded) {
  Lookup lookup(Goal::every_key, 2048, kAllSlots);
  EXPECT_EQ(run_to_end(lookup, Holders(2048)).largest_round, 8192U);
  EXPECT_TRUE(lookup.all_answered(2047));
}

TEST(GatewayLookup, ScansTheHolderThatAnswersFirst) {
  Lookup lookup(Goal::prefix, 2, kEightCards);
  ASSERT_EQ(lookup.next_round().size(), 8U);
  lookup.record({6, 0}, true);
  lookup.record({1, 0}, true);
  EXPECT_EQ(lookup.next_round().at(0).slot, 6);
}

TEST(GatewayLookup, CorrectGuessSkipsTheBroadcast) {
  Lookup lookup(Goal::prefix, 50, kEightCards, Slot{5});
  const LookupCost cost = run_to_end(lookup, Holders(50, mask_of(5)));
  EXPECT_EQ(cost.commands, 50U);
  EXPECT_EQ(cost.rounds, 1U);
}

TEST(GatewayLookup, UnknownChainCostsOneCommandPerCard) {
  Lookup lookup(Goal::prefix, 2048, kEightCards);
  EXPECT_EQ(run_to_end(lookup, Holders(2048)).commands, 8U);
}

TEST(GatewayLookup, ScatteredChainTakesFewRounds) {
  Holders holders;
  for (std::size_t i = 0; i < 2048; ++i)
    holders.push_back(mask_of(static_cast<Slot>(i % 8)));
  Lookup lookup(Goal::prefix, holders.size(), kEightCards);
  EXPECT_LE(run_to_end(lookup, holders).rounds, 24U);
  EXPECT_EQ(lookup.prefix_length(), holders.size());
}

TEST(GatewayLookup, SkippedCardsAreNotQueried) {
  Lookup lookup(Goal::every_key, 1, 0b11);
  lookup.skip(0, 0b01);
  EXPECT_EQ(run_to_end(lookup, {0b01}).commands, 1U);
  EXPECT_FALSE(lookup.holder(0));
}

}  // namespace
}  // namespace akv::gateway::test
