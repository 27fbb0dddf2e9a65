// The mappings and pages of the memory tier's allocator, with and without huge pages.
#include "memory/page_pool.hpp"

#include <fcntl.h>
#include <gtest/gtest.h>
#include <sched.h>
#include <sys/prctl.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <random>
#include <vector>

#include "base/page_size.hpp"
#include "base/unique_fd.hpp"
#include "memory/aged_tier.hpp"
#include "memory/reclaim.hpp"

namespace akv::memory::test {
namespace {

// A pipe keeps a spliced page after the pool has released it, and so shows what the kernel got back.
TEST(ErasingPool, ZeroesPagesBeforeItReleasesThem) {
  PagePool pool(1, /*erases=*/true);
  ASSERT_TRUE(pool.grow(kHugePageBytes));
  const std::vector<PagePool::Piece> pieces = pool.take(kBlockBytes);
  std::ranges::fill(pieces[0].bytes, std::byte{7});
  std::array<int, 2> ends{};
  ASSERT_EQ(::pipe(ends.data()), 0);
  const UniqueFd reader(ends[0]);
  const UniqueFd writer(ends[1]);
  std::array<std::byte, 64> seen{};
  const iovec start{pieces[0].bytes.data(), seen.size()};
  if (::vmsplice(writer.get(), &start, 1, 0) < 0) GTEST_SKIP() << "vmsplice is refused";

  pool.give_back(pieces);
  while (pool.shrink(kHugePageBytes)) {
  }
  ASSERT_EQ(::read(reader.get(), seen.data(), seen.size()), std::ssize(seen));
  EXPECT_EQ(seen, decltype(seen){});
}

TEST(ErasingPool, FaultsNoReclaimedPageIn) {
  PagePool pool(1, /*erases=*/true);
  ASSERT_TRUE(pool.grow(kHugePageBytes));
  const std::vector<PagePool::Piece> pieces = pool.take(kBlockBytes);
  const Extent lost = pieces[0].bytes.first(page_size());
  pool.give_back(pieces);
  reclaim(lost);
  EXPECT_TRUE(pool.erase());
  EXPECT_FALSE(is_resident(lost));
  EXPECT_FALSE(pool.erase());
}

// The parameter tells whether the process may use huge pages.
class Pool : public testing::TestWithParam<bool> {
 protected:
  static constexpr std::size_t kHeldBytes = std::size_t{272} << 20U;  // more than the first mapping

  void SetUp() override { ::prctl(PR_SET_THP_DISABLE, GetParam() ? 0UL : 1UL, 0UL, 0UL, 0UL); }
  void TearDown() override { ::prctl(PR_SET_THP_DISABLE, 0UL, 0UL, 0UL, 0UL); }

  void fill() {
    while (pool.used_bytes() < kHeldBytes) {
      const std::size_t bytes = (1 + random() % 48) * kBlockBytes;
      while (pool.ready_bytes() < bytes)
        ASSERT_TRUE(pool.grow(kHeldBytes));
      values.push_back(pool.take(bytes));
    }
  }
  // Frees values all over the pool, of which the kernel has reclaimed half, and shrinks the pool.
  void lose_values() {
    std::ranges::shuffle(values, random);
    for (int i = 0; i < 10; ++i) {
      if (i % 2 == 0) std::ranges::for_each(values.back(), reclaim, &PagePool::Piece::bytes);
      pool.give_back(values.back());
      values.pop_back();
    }
    while (pool.shrink(kHeldBytes)) {
    }
  }
  static double mappings_per_gibibyte() {
    const std::vector<Extent> mappings = tier_mappings();
    std::size_t bytes = 0;
    for (const Extent mapping : mappings)
      bytes += mapping.size();
    return static_cast<double>(mappings.size() << 30U) / static_cast<double>(bytes);
  }

  PagePool pool{4};
  std::vector<std::vector<PagePool::Piece>> values;
  std::minstd_rand random{1};
};

TEST_P(Pool, MappingsAreNotSplitByGrowthReclaimOrShrinking) {
  fill();
  ASSERT_LE(mappings_per_gibibyte(), 4);
  for (int cycle = 0; cycle < 25; ++cycle) {
    lose_values();
    fill();
  }
  EXPECT_LE(mappings_per_gibibyte(), 4);
}

// An aged pool has hardly any huge page that is entirely free.
TEST_P(Pool, ShrinkReleasesScatteredBlocksAndKeepsTheirNeighbours) {
  ASSERT_TRUE(pool.grow(8 * kHugePageBytes));
  while (pool.ready_bytes() != 0)
    values.push_back(pool.take(kBlockBytes));
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (i % 2 == 0) {
      pool.give_back(values[i]);
    } else {
      std::ranges::fill(values[i].front().bytes, std::byte{7});
    }
  }
  while (pool.shrink(kHeldBytes)) {
  }
  EXPECT_EQ(pool.held_bytes(), 4 * kHugePageBytes);
  for (std::size_t i = 0; i < values.size(); ++i) {
    const Extent block = values[i].front().bytes;
    ASSERT_EQ(is_resident(block), i % 2 != 0);
    ASSERT_TRUE(i % 2 == 0 || block.back() == std::byte{7});
  }
}

TEST_P(Pool, GrowthRunsOnSeveralThreads) {
  cpu_set_t cores{};
  ::sched_getaffinity(0, sizeof cores, &cores);
  if (CPU_COUNT(&cores) < 2) GTEST_SKIP() << "needs two cores";
  // The calling thread makes two calls for each huge page, and two more if it faults that page in itself.
  bool had_help = false;
  for (int attempt = 0; attempt < 1000 && !had_help; ++attempt) {
    while (pool.shrink(kHeldBytes)) {
    }
    const std::uint64_t calls = page_calls().count;
    ASSERT_TRUE(pool.grow(kHeldBytes));
    had_help = page_calls().count - calls < 4 * pool.ready_bytes() / kHugePageBytes;
  }
  EXPECT_TRUE(had_help);
}

INSTANTIATE_TEST_SUITE_P(HugePages, Pool, testing::Bool());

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

}  // namespace
}  // namespace akv::memory::test
