// The memory tier's allocation, eviction and verification, and its recovery from the kernel's reclaim.
#include "memory/tier.hpp"

#include <gtest/gtest.h>
#include <sys/prctl.h>

#include <algorithm>
#include <chrono>
#include <random>
#include <thread>
#include <vector>

#include "base/bytes.hpp"
#include "base/huge_pages.hpp"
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

class MemoryTier : public testing::Test {
 protected:
  void SetUp() override {
    tier.expect_values();
    ASSERT_TRUE(resize_until(kCapacity, [this] { return tier.ready_bytes() == kCapacity; }));
  }

  bool resize_until(std::uint64_t capacity, const std::function<bool()>& done) {
    const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(60);
    do {
      tier.set_capacity(capacity);
      std::this_thread::sleep_for(std::chrono::milliseconds(2));
    } while (!done() && std::chrono::steady_clock::now() < deadline);
    return done();
  }
  bool try_add(unsigned number, unsigned parent = 0, std::uint32_t space = 1, std::size_t size = kMebibyte) {
    const std::shared_ptr<Value> value = tier.allocate(size);
    if (value == nullptr) return false;
    value->envelope = {.namespace_id = space,
                       .total_length = static_cast<std::uint32_t>(size),
                       .value_crc = value->write_and_checksum(bytes_of(number, size))};
    if (parent != 0) value->envelope.link.set_parent(key_of(parent));
    tier.insert(Tier::Claim(tier, key_of(number)), value);
    return true;
  }
  // Retries, because the tier's thread borrows ready pages to check them.
  void add(unsigned number, unsigned parent = 0, std::uint32_t space = 1, std::size_t size = kMebibyte) {
    if (try_add(number, parent, space, size)) return;
    bool added = false;
    ASSERT_TRUE(
        resize_until(tier.capacity(), [&] { return added = added || try_add(number, parent, space, size); }));
  }
  bool has(unsigned number) { return tier.find(key_of(number), Tier::Use::lookup) != nullptr; }
  bool reads_back(unsigned number, std::size_t size = kMebibyte) {
    const auto value = tier.find(key_of(number), Tier::Use::read);
    std::vector<std::byte> copy(size);
    return value != nullptr && value->read(copy) && copy == bytes_of(number, size);
  }

  std::atomic<std::uint64_t> reclaimed{0};
  Tier tier{reclaimed};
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

// The parameter tells whether the process may use huge pages.
class PagePoolMappings : public testing::TestWithParam<bool> {
 protected:
  static constexpr std::size_t kHeldBytes = 272 * kMebibyte;  // more than the first mapping

  void SetUp() override { ::prctl(PR_SET_THP_DISABLE, GetParam() ? 0UL : 1UL, 0UL, 0UL, 0UL); }
  void TearDown() override { ::prctl(PR_SET_THP_DISABLE, 0UL, 0UL, 0UL, 0UL); }

  void fill() {
    while (pool.used_bytes() < kHeldBytes) {
      const std::size_t bytes = (1 + random() % 48) * kBlockBytes;
      while (pool.ready_bytes() < bytes)
        ASSERT_TRUE(pool.grow());
      values.push_back(pool.take(bytes));
    }
  }
  // Frees values all over the pool, of which the kernel has reclaimed half, and shrinks the pool.
  void lose_values() {
    std::ranges::shuffle(values, random);
    for (int i = 0; i < 10; ++i) {
      if (i % 2 == 0) std::ranges::for_each(values.back(), reclaim);
      pool.give_back(values.back());
      values.pop_back();
    }
    while (pool.shrink()) {
    }
  }
  static double mappings_per_gibibyte() {
    const std::vector<Extent> mappings = tier_mappings();
    std::size_t bytes = 0;
    for (const Extent mapping : mappings)
      bytes += mapping.size();
    return static_cast<double>(mappings.size() << 30U) / static_cast<double>(bytes);
  }

  PagePool pool;
  std::vector<std::vector<Extent>> values;
  std::minstd_rand random{1};
};

TEST_P(PagePoolMappings, AreNotSplitByGrowthReclaimOrShrinking) {
  fill();
  ASSERT_LE(mappings_per_gibibyte(), 4);
  for (int cycle = 0; cycle < 25; ++cycle) {
    lose_values();
    fill();
  }
  EXPECT_LE(mappings_per_gibibyte(), 4);
}

INSTANTIATE_TEST_SUITE_P(HugePages, PagePoolMappings, testing::Bool());

// In the worst case, each block of the tier lies in a huge page of its own.
TEST(PagePool, MapsFewRangesForTwoTebibytesOfScatteredBlocks) {
  constexpr std::size_t kBlocks = (std::size_t{2} << 40U) / kBlockBytes;
  int mappings = 0;
  for (std::size_t mapped = 0; mapped < kBlocks * kHugePageBytes; ++mappings) {
    const std::size_t bytes = next_mapping_bytes(mapped);
    ASSERT_EQ(bytes % kHugePageBytes, 0U);
    mapped += bytes;
  }
  EXPECT_LT(mappings, 400);
}

// A value in many pieces needs many system calls, so the pieces must not shrink as the tier ages.
TEST(ExtentSet, MixedSizesDoNotFragmentAFullTier) {
  constexpr std::size_t kBytes = std::size_t{4} << 30U;
  // The set never accesses its extents.
  auto* const start = reinterpret_cast<std::byte*>(kHugePageBytes);
  ExtentSet free;
  free.add({start, kBytes});
  std::vector<std::vector<Extent>> values;
  std::minstd_rand random(1);
  for (int i = 0; i < 30'000; ++i) {
    std::size_t missing = (1 + random() % 320) * kBlockBytes;
    while (free.bytes() < missing + kBytes / 32) {
      std::swap(values[random() % values.size()], values.back());
      for (const Extent extent : values.back())
        free.add(extent);
      values.pop_back();
    }
    for (auto& value = values.emplace_back(); missing != 0; missing -= value.back().size())
      value.push_back(free.take(missing));
  }
  std::size_t pieces = 0;
  for (const auto& value : values)
    pieces += value.size();
  EXPECT_LT(pieces / values.size(), 25U);
}

}  // namespace
}  // namespace akv::memory::test
