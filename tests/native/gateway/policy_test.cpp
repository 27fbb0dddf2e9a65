// Card selection, location hints and copy credit.
#include <gtest/gtest.h>

#include "gateway/harness.hpp"
#include "gateway/placement/policy.hpp"
#include "kv/hashing.hpp"

namespace akv::gateway::test {
namespace {

void expect_shares(const Capacities& capacities, const std::vector<double>& expected) {
  constexpr unsigned kDraws = 20'000;
  const auto routing = make_routing(kAllCards);
  std::array<double, kSlots> shares{};
  for (unsigned i = 0; i < kDraws; ++i)
    shares[choose_card(kv::fmix(i), 0b1111, *routing, capacities)] += 1.0 / kDraws;
  for (std::size_t slot = 0; slot < expected.size(); ++slot)
    EXPECT_NEAR(shares[slot], expected[slot], 0.015) << "slot " << slot;
}

TEST(GatewayChooseCard, SharesFollowCapacity) {
  expect_shares({100, 100, 400, 400}, {0.1, 0.1, 0.4, 0.4});
}

TEST(GatewayChooseCard, UnknownCapacityCountsAsTheLargest) {
  expect_shares({100, 100, 400, 0}, {0.1, 0.1, 0.4, 0.4});
  expect_shares({}, {0.25, 0.25, 0.25, 0.25});
}

TEST(GatewayChooseCard, ChoiceSurvivesSlotMovesAndLossOfOtherCards) {
  const auto routing = make_routing(kAllCards);
  const auto reversed = make_routing({"C3", "C2", "C1", "C0"});
  for (std::uint64_t hash = 0; hash < 1000; ++hash) {
    const Slot chosen = choose_card(hash, 0b1111, *routing, {});
    EXPECT_EQ(choose_card(hash, 0b1111, *reversed, {}), 3 - chosen);
    EXPECT_EQ(choose_card(hash, 0b0111, *routing, {}) == chosen, chosen != 3);
  }
}

TEST(GatewayHints, ReturnTheLatestCardIfUsable) {
  LocationHints hints;
  EXPECT_FALSE(hints.find(0, 0xFF));
  hints.remember(0, 2);
  hints.remember(0, 3);
  EXPECT_EQ(hints.find(0, 0xFF), Slot{3});
  EXPECT_FALSE(hints.find(0, 0b0111));
}

TEST(GatewayHints, CollidingKeyInheritsNothing) {
  constexpr std::uint64_t kColliding = 7 + (std::uint64_t{1} << 60U);
  LocationHints hints;
  hints.remember(7, 2);
  ASSERT_TRUE(hints.earn_copy(7, 1, 8));
  EXPECT_FALSE(hints.earn_copy(kColliding, 1000, 1));
  EXPECT_FALSE(hints.find(kColliding, 0xFF));
  EXPECT_FALSE(hints.find(7, 0xFF));
}

TEST(GatewayHints, LongPrefixEarnsACopyEveryEightBranches) {
  LocationHints hints;
  for (int copy = 0; copy < 2; ++copy) {
    for (int branch = 1; branch <= 40; ++branch) {
      hints.remember(7, static_cast<Slot>(branch % 3));
      EXPECT_EQ(hints.earn_copy(7, 1000, 1), branch >= 8);
    }
    hints.spend_copy(7);
    EXPECT_EQ(hints.find(7, 0xFF), Slot{1});
  }
}

}  // namespace
}  // namespace akv::gateway::test
