// The memory tier's allocation, eviction and verification, and its recovery from the kernel's reclaim.
#include "memory/tier.hpp"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <functional>
#include <random>
#include <thread>
#include <vector>

#include "base/bytes.hpp"
#include "base/unique_fd.hpp"
#include "memory/aged_tier.hpp"
#include "memory/reclaim.hpp"

namespace akv::memory::test {
namespace {

constexpr std::size_t kMebibyte = 1U << 20U;
constexpr std::uint64_t kCapacity = 16 * kMebibyte;
constexpr unsigned kFittingValues = 15;  // of one mebibyte, beside the slack

kv::CardKey key_of(unsigned number) {
  kv::CardKey key{};
  store_le(key.data(), std::uint64_t{number} * 0x9E3779B97F4A7C15U);
  return key;
}

std::vector<std::byte> bytes_of(unsigned number, std::size_t size) {
  std::vector<std::byte> bytes(size, static_cast<std::byte>(number));
  for (std::size_t i = 0; i < size; i += 4099)
    bytes[i] = static_cast<std::byte>(i);
  return bytes;
}

bool eventually(const std::function<bool()>& done) {
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(60);
  while (!done()) {
    if (std::chrono::steady_clock::now() > deadline) return false;
    std::this_thread::sleep_for(std::chrono::milliseconds(2));
  }
  return true;
}

class MemoryTier : public testing::Test {
 protected:
  explicit MemoryTier(std::chrono::milliseconds lifetime = {})
      : tier(reclaimed, 1, Tier::installed_bytes(), lifetime) {}

  void SetUp() override {
    tier.expect_values();
    ASSERT_TRUE(resize_until(kCapacity, [this] { return tier.ready_bytes() == kCapacity; }));
  }

  bool resize_until(std::uint64_t capacity, const std::function<bool()>& done) {
    return eventually([&] {
      tier.set_capacity(capacity);
      return done();
    });
  }
  bool try_add(unsigned number, unsigned parent = 0, std::uint32_t space = 1, std::size_t size = kMebibyte) {
    const std::shared_ptr<Value> value = tier.allocate(size);
    if (value == nullptr) return false;
    value->envelope = {.namespace_id = space,
                       .total_length = static_cast<std::uint32_t>(size),
                       .value_crc = value->write_and_checksum(bytes_of(number, size))};
    value->accepted = boot_now() - age;
    if (parent != 0) value->envelope.link.set_parent(key_of(parent));
    tier.insert(Tier::Claim(tier, key_of(number)), value);
    return true;
  }
  // Retries, because the tier's thread may have to prepare pages first.
  void add(unsigned number, unsigned parent = 0, std::uint32_t space = 1, std::size_t size = kMebibyte) {
    ASSERT_TRUE(eventually([&] { return try_add(number, parent, space, size); }));
  }
  bool has(unsigned number) { return tier.find(key_of(number), Tier::Use::lookup) != nullptr; }
  bool reads_back(unsigned number, std::size_t size = kMebibyte) {
    const auto value = tier.find(key_of(number), Tier::Use::read);
    std::vector<std::byte> copy(size);
    return value != nullptr && value->read(copy) && copy == bytes_of(number, size);
  }

  std::atomic<std::uint64_t> reclaimed{0};
  Tier tier;
  std::chrono::milliseconds age{0};  // of the values that add() stores
};

TEST(MemoryTierWithoutClients, TakesNoPagesAndNeverFaultsForAFill) {
  std::atomic<std::uint64_t> reclaimed{0};
  Tier tier(reclaimed);
  tier.set_capacity(kCapacity);
  EXPECT_EQ(tier.ready_bytes(), 0U);
  EXPECT_EQ(tier.allocate(kCapacity / 2), nullptr);
}

TEST_F(MemoryTier, ValuesOfAnySizeReadBackWhileOthersAreEvicted) {
  std::minstd_rand random(1);
  for (unsigned number = 1; number < 100; ++number) {
    const std::size_t size = 1 + random() % (number % 2 != 0 ? 3 * kMebibyte : 100'000);
    add(number, 0, 1, size);
    ASSERT_TRUE(reads_back(number, size));
    ASSERT_LE(tier.used_bytes(), kCapacity);
  }
  EXPECT_EQ(tier.allocate(kCapacity + 1), nullptr);
}

TEST_F(MemoryTier, EvictsTheEndOfTheOldestDialogButNotARecentOrphan) {
  for (unsigned number = 1; number <= 10; ++number)
    add(number, number - 1);
  for (unsigned number = 101; number <= 108; ++number)
    add(number, number - 1);
  EXPECT_TRUE(has(1) && has(7) && has(101) && has(108));
  EXPECT_FALSE(has(8));
}

TEST_F(MemoryTier, FloodingNamespaceLeavesAnotherItsShare) {
  for (unsigned number = 1; number <= 5; ++number)
    add(number, 0, 1);
  for (unsigned number = 100; number < 150; ++number)
    add(number, 0, 2);
  for (unsigned number = 1; number <= 5; ++number)
    EXPECT_TRUE(has(number));
}

TEST_F(MemoryTier, FollowsItsCapacityDownAndUp) {
  for (unsigned number = 1; number <= kFittingValues; ++number)
    add(number, number - 1);
  EXPECT_TRUE(resize_until(kCapacity / 4,
                           [this] { return tier.used_bytes() + tier.ready_bytes() <= kCapacity / 4; }));
  EXPECT_TRUE(reads_back(1));
  EXPECT_TRUE(
      resize_until(kCapacity, [this] { return tier.used_bytes() + tier.ready_bytes() == kCapacity; }));
}

TEST_F(MemoryTier, ClaimDelaysAnEvictionOnlyUntilItsDeadline) {
  const auto now = std::chrono::steady_clock::now();
  std::optional<Tier::Claim> young(std::in_place, tier, key_of(1), now + std::chrono::hours(1));
  const Tier::Claim old(tier, key_of(2), now);
  for (unsigned number = 1; number <= 2 * kFittingValues; ++number)
    add(number);
  EXPECT_NE(tier.find(key_of(1), Tier::Use::read), nullptr);
  EXPECT_EQ(tier.find(key_of(2), Tier::Use::read), nullptr);
  young.reset();
  EXPECT_EQ(tier.find(key_of(1), Tier::Use::read), nullptr);
}

TEST_F(MemoryTier, ReclaimedValueIsNeitherClaimedNorRead) {
  add(1);
  add(2);
  const auto being_read = tier.find(key_of(2), Tier::Use::read);
  reclaim_all_pages();
  EXPECT_FALSE(has(1));
  std::vector<std::byte> copy(kMebibyte);
  EXPECT_FALSE(being_read->read(copy));
}

TEST_F(MemoryTier, FindsReclaimedValuesWithoutLookupsAndGrowsAgain) {
  for (unsigned number = 1; number <= 8; ++number)
    add(number);
  reclaim_all_pages();
  EXPECT_TRUE(resize_until(kCapacity, [this] { return reclaimed == 8 * kMebibyte; }));
  for (unsigned number = 1; number <= 8; ++number)
    add(number);
  for (unsigned number = 1; number <= 8; ++number)
    EXPECT_TRUE(reads_back(number));
}

TEST_F(MemoryTier, ConcurrentReadersNeverGetWrongBytes) {
  constexpr std::size_t kSize = 200'000;
  std::atomic<int> running{2};
  const auto work = [&](unsigned seed) {
    std::minstd_rand random(seed);
    std::vector<std::byte> copy(kSize);
    for (int i = 0; i < 500; ++i) {
      const auto number = static_cast<unsigned>(1 + random() % 100);
      const auto value = tier.find(key_of(number), Tier::Use::read);
      if (value == nullptr) {
        try_add(number, 0, 1, kSize);
      } else if (value->read(copy)) {
        EXPECT_TRUE(copy == bytes_of(number, kSize));
      }
    }
    --running;
  };
  const std::jthread first(work, 1U);
  const std::jthread second(work, 2U);
  while (running != 0) {
    std::this_thread::sleep_for(std::chrono::milliseconds(20));
    reclaim_all_pages();
    tier.set_capacity(kCapacity);
  }
}

TEST_F(MemoryTier, IdleTierLeavesReclaimedPagesUntilTheNextLookup) {
  reclaim_all_pages();
  ASSERT_TRUE(resize_until(kCapacity, [this] { return tier.ready_bytes() == 0; }));
  int polls = 0;
  resize_until(kCapacity, [&] { return ++polls == 20; });
  EXPECT_EQ(tier.ready_bytes(), 0U);
  EXPECT_FALSE(has(1));
  EXPECT_TRUE(resize_until(kCapacity, [this] { return tier.ready_bytes() == kCapacity; }));
}

TEST_F(MemoryTier, ReserveKeepsItsLimitButAdmitsALargerValue) {
  ASSERT_TRUE(eventually([this] {
    tier.set_capacity(kCapacity, 2 * kMebibyte);
    return tier.ready_bytes() == 2 * kMebibyte;
  }));
  EXPECT_TRUE(eventually([this] { return try_add(1, 0, 1, 5 * kMebibyte); }));
}

TEST_F(MemoryTier, CapacityBetweenHugePagesStillAdmitsNewValues) {
  constexpr std::uint64_t kOddCapacity = 5 * kMebibyte;
  ASSERT_TRUE(resize_until(kOddCapacity, [this] { return tier.ready_bytes() <= kOddCapacity; }));
  for (unsigned number = 1; number <= 100; ++number)
    ASSERT_TRUE(try_add(number, 0, 1, kBlockBytes));
}

TEST_F(MemoryTier, LookupChecksAsManyPagesForALargeValueAsForASmallOne) {
  const auto bytes_checked_for = [this](unsigned number, std::size_t size) {
    add(number, 0, 1, size);
    const std::uint64_t before = page_calls().checked_bytes;
    EXPECT_TRUE(has(number));
    return page_calls().checked_bytes - before;
  };
  EXPECT_EQ(bytes_checked_for(1, kBlockBytes), kBlockBytes);
  EXPECT_EQ(bytes_checked_for(2, 10 * kMebibyte), kBlockBytes);
}

TEST_F(MemoryTier, ValuesHaveNoAgeWithoutALifetime) {
  age = std::chrono::hours(10'000);
  add(1);
  EXPECT_TRUE(reads_back(1));
  EXPECT_EQ(tier.oldest_age(), std::nullopt);
}

class ExpiringMemoryTier : public MemoryTier {
 protected:
  static constexpr std::chrono::milliseconds kLifetime = std::chrono::hours(1);

  ExpiringMemoryTier() : MemoryTier(kLifetime) {}

  // Reads through the kernel, because the tier's thread may be writing the pages.
  static bool pages_have(unsigned number) {
    const UniqueFd memory(::open("/proc/self/mem", O_RDONLY | O_CLOEXEC));
    std::vector<std::byte> block(kBlockBytes);
    for (const Extent mapping : tier_mappings()) {
      for (std::size_t offset = 0; offset < mapping.size(); offset += kBlockBytes) {
        if (!is_resident(mapping.subspan(offset, kBlockBytes))) continue;
        if (::pread(memory.get(), block.data(), kBlockBytes, reinterpret_cast<off_t>(&mapping[offset])) < 0)
          ADD_FAILURE() << "cannot read the tier's pages";
        if (!std::ranges::search_n(block, 16, static_cast<std::byte>(number)).empty()) return true;
      }
    }
    return false;
  }
  static bool is_erased(unsigned number) {
    return eventually([number] { return !pages_have(number); });
  }
};

TEST_F(ExpiringMemoryTier, AnIdleTierErasesValuesByAgeAndNotInTheOrderOfTheirFills) {
  add(1);
  age = kLifetime - std::chrono::milliseconds(200);
  add(2);
  EXPECT_TRUE(is_erased(2));
  EXPECT_FALSE(has(2));
  EXPECT_TRUE(pages_have(1) && reads_back(1));
  EXPECT_LT(tier.oldest_age(), kLifetime / 2);
  EXPECT_TRUE(eventually([this] { return tier.ready_bytes() == kCapacity - kMebibyte; }));
}

TEST_F(ExpiringMemoryTier, AnExpiredValueIsAbsentAtOnce) {
  age = kLifetime;
  add(1);
  EXPECT_FALSE(has(1));
}

TEST_F(ExpiringMemoryTier, OnlyAYoungerValueReplacesAnother) {
  age = kLifetime / 2;
  add(1);
  age = kLifetime / 4 * 3;
  add(1);
  EXPECT_TRUE(tier.oldest_age() >= kLifetime / 2 && tier.oldest_age() < age);
  age = {};
  add(1);
  EXPECT_LT(tier.oldest_age(), kLifetime / 4);
  EXPECT_TRUE(reads_back(1));
}

TEST_F(ExpiringMemoryTier, DeletedAndEvictedValuesAreErased) {
  add(1);
  tier.invalidate(key_of(1));
  EXPECT_TRUE(is_erased(1));
  add(2, 0, 1, 8 * kMebibyte);
  add(3, 0, 1, 8 * kMebibyte - 1000);
  EXPECT_FALSE(has(2));
  EXPECT_TRUE(is_erased(2));
  EXPECT_TRUE(reads_back(3, 8 * kMebibyte - 1000));
}

TEST_F(ExpiringMemoryTier, AShortValueKeepsNothingOfItsBlocksEarlierValue) {
  for (unsigned number = 1; number < 40; number += 2) {
    add(number, 0, 1, kBlockBytes);
    tier.invalidate(key_of(number));
    add(number + 1, 0, 1, 100);
  }
  for (unsigned number = 1; number < 40; number += 2)
    ASSERT_TRUE(is_erased(number));
}

TEST_F(ExpiringMemoryTier, AReferenceKeepsNoValueBeyondItsLifetime) {
  std::vector<std::shared_ptr<Value>> held;
  for (const unsigned number : {1U, 2U}) {
    ASSERT_TRUE(eventually([&] { return held.emplace_back(tier.allocate(kMebibyte)) != nullptr; }));
    held.back()->envelope.value_crc = held.back()->write_and_checksum(bytes_of(number, kMebibyte));
    held.back()->accepted = boot_now() - kLifetime + std::chrono::milliseconds(200);
    tier.insert(Tier::Claim(tier, key_of(number)), held.back());
  }
  tier.invalidate(key_of(1));
  std::vector<std::byte> copy(kMebibyte);
  EXPECT_TRUE(eventually([&] { return !held.back()->read(copy); }));
  EXPECT_TRUE(is_erased(1) && is_erased(2));
}

class AgedMemoryTier : public testing::Test {
 protected:
  static constexpr std::uint64_t kLarge = std::uint64_t{32} << 30U;

  void SetUp() override { aged.fill(3 * kLarge); }

  // A fill makes three calls for each piece of a value, and the mean value has three pieces at best.
  double calls_per_fill(std::uint64_t bytes) {
    const std::uint64_t calls = page_calls().count;
    const std::uint64_t values = aged.stored_values();
    aged.fill(bytes);
    return static_cast<double>(page_calls().count - calls) /
           static_cast<double>(aged.stored_values() - values);
  }
  bool returns_memory_down_to(std::uint64_t capacity) {
    aged.tier().set_capacity(capacity);
    return eventually(
        [capacity] { return AgedTier::resident_bytes() <= static_cast<std::int64_t>(capacity); });
  }

  AgedTier aged{kLarge};
};

TEST_F(AgedMemoryTier, ReturnsMemoryWithoutFillsAndEvictsNoMoreThanItMust) {
  constexpr std::uint64_t kSmaller = kLarge / 10 * 9;
  EXPECT_TRUE(returns_memory_down_to(kSmaller));
  EXPECT_GT(aged.tier().used_bytes(), kSmaller / 100 * 96);
  EXPECT_TRUE(returns_memory_down_to(0));
}

TEST_F(AgedMemoryTier, FillsStayCheapWhileTheSizeChanges) {
  for (const std::uint64_t percent : {90U, 100U, 50U, 100U, 70U, 97U}) {
    aged.tier().set_capacity(kLarge / 100 * percent);
    EXPECT_LT(calls_per_fill(kLarge / 4), 20) << "at " << percent << " %";
  }
  EXPECT_LE(tier_mappings().size(), 200U);
}

TEST(AgeClock, CountsAPauseOfTheMachineAndNeverGoesBack) {
  using std::chrono::hours;
  AgeClock clock;
  const BootTime start = clock.at(hours(1000), hours(1));
  EXPECT_EQ(clock.at(hours(1030), hours(1)) - start, hours(30));
  EXPECT_EQ(clock.at(hours(500), hours(2)) - start, hours(31));
}

}  // namespace
}  // namespace akv::memory::test
