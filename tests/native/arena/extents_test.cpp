#include "arena/extents.hpp"

#include <gtest/gtest.h>

#include <map>
#include <random>
#include <vector>

namespace akv::arena {
namespace {

TEST(ArenaExtents, FreedPagesCoalesce) {
  Extents extents(10);
  std::vector<std::uint32_t> pages;
  while (const auto page = extents.allocate(1))
    pages.push_back(*page);
  EXPECT_EQ(pages.size(), 10U);
  EXPECT_EQ(extents.free_pages(), 0U);
  for (const std::uint32_t page : {5U, 3U, 4U, 0U, 9U, 1U, 2U, 8U, 6U, 7U})
    extents.free(page, 1);
  EXPECT_EQ(extents.free_ranges(), 1U);
  EXPECT_EQ(extents.allocate(10), 0U);
}

TEST(ArenaExtents, AllocatesBestFit) {
  Extents extents(100);
  const auto a = extents.allocate(10);
  const auto b = extents.allocate(3);
  const auto c = extents.allocate(10);
  ASSERT_TRUE(a && b && c);
  extents.free(*b, 3);
  EXPECT_EQ(extents.allocate(3), b);
}

TEST(ArenaExtents, FailsIfNoRangeFits) {
  Extents extents(4);
  EXPECT_FALSE(extents.allocate(5).has_value());
  EXPECT_EQ(extents.free_pages(), 4U);
  Extents empty(0);
  EXPECT_FALSE(empty.allocate(1).has_value());
  EXPECT_EQ(empty.free_ranges(), 0U);
}

// Ranges never overlap, no page leaks, and adjacent free ranges always coalesce.
TEST(ArenaExtents, RandomUseMatchesModel) {
  for (unsigned seed = 1; seed <= 20; ++seed) {
    std::mt19937 random(seed);
    constexpr std::uint32_t kPages = 257;
    Extents extents(kPages);
    std::map<std::uint32_t, std::uint32_t> allocated;
    for (int step = 0; step < 2000; ++step) {
      if (random() % 2 == 0 || allocated.empty()) {
        const auto length = 1 + static_cast<std::uint32_t>(random() % 24);
        if (const auto first = extents.allocate(length)) allocated.emplace(*first, length);
      } else {
        auto victim = std::next(allocated.begin(), static_cast<long>(random() % allocated.size()));
        extents.free(victim->first, victim->second);
        allocated.erase(victim);
      }
      std::uint32_t end = 0;
      std::uint32_t used = 0;
      std::size_t gaps = 0;
      for (const auto& [first, pages] : allocated) {
        ASSERT_GE(first, end);
        gaps += first > end ? 1U : 0U;
        end = first + pages;
        used += pages;
      }
      gaps += end < kPages ? 1U : 0U;
      ASSERT_LE(end, kPages);
      ASSERT_EQ(extents.free_pages(), kPages - used);
      ASSERT_EQ(extents.free_ranges(), gaps);
    }
  }
}

}  // namespace
}  // namespace akv::arena
