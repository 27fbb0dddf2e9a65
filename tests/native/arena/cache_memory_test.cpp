#include <gtest/gtest.h>

#include "arena/cache_memory.hpp"

namespace akv::arena {
namespace {

TEST(ArenaCacheMemory, ReleasedPagesReadAsZero) {
  CacheMemory memory(4 * 4096);
  const auto first = memory.allocate(4);
  memory.bytes(*first, 1)[0] = std::byte{1};
  memory.release(*first, 4);
  EXPECT_EQ(memory.bytes(*first, 1)[0], std::byte{0});
}

TEST(ArenaCacheMemory, MayBeEmpty) {
  EXPECT_FALSE(CacheMemory(0).allocate(1));
}

}  // namespace
}  // namespace akv::arena
