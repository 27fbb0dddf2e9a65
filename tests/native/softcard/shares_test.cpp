// The eviction policy's fair shares on two levels, and the notices from which it learns them.
#include <gtest/gtest.h>

#include <tuple>
#include <utility>

#include "eviction/eviction_policy.hpp"

namespace akv::softcard::test {
namespace {

// A cache of kCapacity values of equal size. Namespace N has the id N, and its tenants have tenant(N, ...).
class TwoLevels : public testing::Test {
 protected:
  static constexpr std::uint32_t kValueBytes = 1000;
  static constexpr std::uint64_t kCapacity = 6000;

  static std::uint32_t tenant(std::uint32_t space, std::uint32_t number) { return space * 100'000 + number; }

  // Passes the state through the wire format.
  bool announce(nvme::NamespaceState state) {
    return policy.announce(nvme::NamespaceNotice::of(state).state(), now);
  }
  void announce(std::uint32_t id, std::uint32_t space, std::uint8_t tag = 0, std::uint8_t parent_tag = 0) {
    announce({.id = id, .live_tag = tag, .parent_tag = parent_tag, .parent_id = space, .name_check = 1});
  }
  void add(std::uint32_t id, std::uint8_t tag = 0) {
    const std::uint64_t word = ++values * 0x9E3779B97F4A7C15U;
    const auto key = *nvme::make_kv_key(std::as_bytes(std::span(&word, 1)));
    std::ignore = policy.insert(key, {.namespace_id = id, .flags = tag}, kValueBytes, now);
  }
  void write(std::uint32_t id, std::uint64_t count, std::uint8_t tag = 0) {
    for (; count > 0; --count) {
      add(id, tag);
      if (policy.size() > kCapacity) std::ignore = policy.evict(now);
    }
  }
  // Returns the numbers of live and retired values.
  std::pair<std::uint64_t, std::uint64_t> count(std::uint32_t id) const {
    const auto usage = policy.shares().usage(id, 1);
    if (usage.empty() || usage.front().id != id) return {};
    return {usage.front().live_bytes / kValueBytes, usage.front().retired_bytes / kValueBytes};
  }
  double held(std::uint32_t id) const { return static_cast<double>(count(id).first); }

  EvictionPolicy policy{1 << 16, kDefaultShareTimeout};
  EvictionPolicy::Time now;
  std::uint64_t values{0};
};

using Counts = std::pair<std::uint64_t, std::uint64_t>;

TEST_F(TwoLevels, TenantsShareTheirNamespacesPartAndLeaveWhatTheyDoNotNeed) {
  for (const std::uint32_t id : {1U, tenant(1, 1), tenant(1, 2), tenant(1, 3)})
    announce(id, 1);
  announce(2, 2);
  write(tenant(1, 3), 300);
  for (int round = 0; round < 100; ++round) {
    write(1, 20);
    write(tenant(1, 1), 200);
    write(tenant(1, 2), 50);
    write(2, 50);
  }
  EXPECT_EQ(held(tenant(1, 3)), 300);
  EXPECT_NEAR(held(2), 3000, 2);
  for (const std::uint32_t id : {1U, tenant(1, 1), tenant(1, 2)})
    EXPECT_NEAR(held(id), 900, 2);
}

TEST_F(TwoLevels, NamespaceGainsNothingByItsTenantsWithOrWithoutTheirNotices) {
  announce(2, 2);
  write(2, kCapacity);
  for (const bool has_notices : {false, true}) {
    for (std::uint32_t number = 1; has_notices && number <= 1024; ++number)
      announce(tenant(1, number), 1);
    for (std::uint32_t number = 1; number <= 1024; ++number)
      write(tenant(1, number), 10);
    EXPECT_NEAR(held(2), 3000, 10);
    EXPECT_NEAR(held(tenant(1, 1)), 2.5, 0.5);
  }
}

TEST_F(TwoLevels, TenantsWhoseNoticesAreLateGainOneShareTogether) {
  announce(1, 1);
  announce(2, 2);
  write(2, kCapacity);
  write(1, kCapacity);
  for (std::uint32_t number = 1; number <= 1024; ++number)
    write(tenant(1, number), 10);
  EXPECT_NEAR(held(2), 2000, 2);
}

TEST_F(TwoLevels, IdleTenantLosesItsShare) {
  announce(tenant(1, 1), 1);
  announce(tenant(1, 2), 1);
  write(tenant(1, 1), 10);
  now += kDefaultShareTimeout / 2;
  write(tenant(1, 2), 2 * kCapacity);
  EXPECT_EQ(held(tenant(1, 1)), 10);
  now += kDefaultShareTimeout / 2;
  write(tenant(1, 2), 10);
  EXPECT_EQ(held(tenant(1, 1)), 0);
}

TEST_F(TwoLevels, ValueFitsIfSiblingsAndOtherNamespacesCanKeepAsMuch) {
  announce(3, 3);
  announce(tenant(1, 3), 1);
  for (const std::uint32_t space : {1U, 2U}) {
    for (std::uint32_t number = 1; number <= (space == 1 ? 2 : 100); ++number) {
      announce(tenant(space, number), space);
      write(tenant(space, number), 5);
    }
  }
  // The value, as much for both siblings, and as much as these three for the other namespace.
  EXPECT_TRUE(policy.fits_share(tenant(1, 3), 1000, 6000, now));
  EXPECT_FALSE(policy.fits_share(tenant(1, 3), 1001, 6000, now));
  EXPECT_TRUE(policy.fits_share(3, 2000, 6000, now));
  EXPECT_FALSE(policy.fits_share(3, 2001, 6000, now));
}

TEST_F(TwoLevels, ClearOfATenantRetiresItAloneAndThatOfANamespaceRetiresAll) {
  for (const std::uint32_t id : {1U, tenant(1, 1), tenant(1, 2), tenant(2, 1)}) {
    announce(id, id == tenant(2, 1) ? 2 : 1);
    write(id, 5);
  }
  announce(tenant(1, 1), 1, 1);
  write(tenant(1, 1), 2, 1);
  EXPECT_EQ(count(tenant(1, 1)), Counts(2, 5));
  EXPECT_EQ(count(tenant(1, 2)), Counts(5, 0));
  // The gateway that clears the namespace has never heard of the tenants.
  announce(1, 1, 1, 1);
  EXPECT_EQ(count(tenant(1, 1)), Counts(0, 7));
  EXPECT_EQ(count(tenant(1, 2)), Counts(0, 5));
  EXPECT_EQ(count(tenant(2, 1)), Counts(5, 0));
  // That gateway was wrong, and corrects itself.
  announce(1, 1);
  EXPECT_EQ(count(tenant(1, 1)), Counts(2, 5));
}

TEST_F(TwoLevels, GatewayOfAnEarlierReleaseRetiresNamespacesButNoTenant) {
  const auto announce_tag = [&](std::uint32_t id) {
    policy.announce(nvme::NamespaceNotice{.id = id, .live_tag = 9}.state(), now);
  };
  write(tenant(1, 1), 5);
  write(2, 5);
  for (int round = 0; round < 2; ++round) {
    announce(tenant(1, 1), 1);
    announce(2, 2);
    announce_tag(tenant(1, 1));
    announce_tag(2);
    EXPECT_EQ(count(tenant(1, 1)), Counts(5, 0));
    EXPECT_EQ(count(2), Counts(0, 5));
  }
}

TEST_F(TwoLevels, NamesWithTheSameIdDoNotRetireEachOther) {
  write(7, 5, 1);
  write(7, 5, 2);
  announce({.id = 7, .live_tag = 1, .name_check = 111});
  announce({.id = 7, .live_tag = 2, .name_check = 222});
  EXPECT_EQ(count(7), Counts(10, 0));
  announce({.id = 7, .live_tag = 3, .name_check = 111});
  announce({.id = 7, .live_tag = 3});
  EXPECT_EQ(count(7), Counts(10, 0));
}

TEST_F(TwoLevels, EvictionRanksOnlyTheAccountsThatChanged) {
  for (std::uint32_t number = 0; number < 3000; ++number) {
    announce(tenant(1 + number % 3, number), 1 + number % 3);
    write(tenant(1 + number % 3, number), 3);
  }
  const std::uint64_t before = policy.shares().rankings();
  for (std::uint32_t number = 0; number < 3000; ++number)
    write(tenant(1 + number % 3, number), 1);
  EXPECT_LE(policy.shares().rankings() - before, 2 * 3000 + 1);
}

TEST_F(TwoLevels, AccountsAndNoticesAreBounded) {
  constexpr auto limit = static_cast<std::uint32_t>(nvme::kMaxCacheNamespaces);
  for (std::uint32_t id = 1; id <= limit + 2; ++id)
    add(id);
  EXPECT_EQ(held(limit), 1);
  EXPECT_EQ(held(0), 2);
  EXPECT_TRUE(announce({.id = limit}));
  EXPECT_FALSE(announce({.id = limit + 1}));

  policy = EvictionPolicy(1, kDefaultShareTimeout);
  for (std::uint32_t id = 0; id <= Shares::kMaxNotices; ++id)
    announce({.id = id});
  EXPECT_LT(policy.memory_bytes(), 1000U);
}

}  // namespace
}  // namespace akv::softcard::test
