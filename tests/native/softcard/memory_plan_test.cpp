#include "softcard/cli/memory_plan.hpp"

#include <gtest/gtest.h>

#include <fstream>
#include <stdexcept>
#include <string>

#include "softcard/cli/cgroup.hpp"
#include "softcard/fixtures.hpp"

namespace akv::softcard {
namespace {

CardConfig planned_card(std::uint64_t gibibytes) {
  CardConfig card;
  card.capacity = gibibytes << 30U;
  card.files = {"card"};
  card.threads = 32;
  return card;
}

// Returns the bytes that the refusal asks for.
std::uint64_t stated_need(const CardConfig& card, const MemoryConditions& conditions = {}) {
  try {
    static_cast<void>(plan_memory(card, conditions));
  } catch (const std::runtime_error& error) {
    const std::string text = error.what();
    return std::stoull(text.substr(text.find_first_of("0123456789"))) << 20U;
  }
  return 0;
}

TEST(MemoryPlan, FitsEveryLimitFromTheStatedNeedOn) {
  for (const std::uint64_t gibibytes : {1U, 10U, 4096U, 61'440U}) {
    const auto card = planned_card(gibibytes);
    ASSERT_GT(stated_need(card), 0U);
    for (auto limit = stated_need(card); limit < std::uint64_t{1} << 41U; limit *= 2) {
      const auto plan = plan_memory(card, {.limit = limit});
      EXPECT_LT(index_memory(plan.max_keys) + plan.buffer_bytes, plan.process.heap_bytes);
      EXPECT_LT(plan.process.heap_bytes + plan.process.socket_bytes, limit);
      EXPECT_GE(plan.buffer_bytes / 3, card.max_value_bytes);
      EXPECT_GE(plan.max_connections, 128U);
    }
  }
}

TEST(MemoryPlan, TheChartsRequestFillsTheDriveWithSmallBlocks) {
  for (const std::uint64_t gibibytes : {10U, 500U, 30'720U}) {
    const auto card = planned_card(gibibytes);
    const auto plan = plan_memory(card, {.limit = (256U << 20U) + card.capacity / 450});
    EXPECT_LE(card.capacity / plan.max_keys, 128U << 10U);
  }
}

TEST(MemoryPlan, AnAmpleLimitChangesNoSetting) {
  const auto card = planned_card(10);
  const auto plan = plan_memory(card, {.limit = std::uint64_t{8} << 30U});
  EXPECT_EQ(plan.max_keys, default_max_keys(card.capacity));
  EXPECT_EQ(plan.buffer_bytes, card.buffer_bytes);
  EXPECT_EQ(plan.max_connections, card.max_connections);
}

TEST(MemoryPlan, TheNeedIncludesValuesInMemoryAndRequestedKeys) {
  auto card = planned_card(10);
  EXPECT_GT(stated_need(card, {.file_in_memory = true}), card.capacity);
  card.max_keys = 10'000'000;
  EXPECT_GT(stated_need(card), index_memory(card.max_keys));
  card.files.clear();
  EXPECT_GT(stated_need(card), card.capacity);
}

TEST(Cgroup, TheLowestMemoryLimitOfBothVersionsAndAllAncestorsCounts) {
  const test::Directory directory;
  const auto root = directory.file();
  const auto limit_after_writing = [&](const std::string& file, const char* text) {
    std::filesystem::create_directories((root / file).parent_path());
    std::ofstream(root / file) << text;
    return cgroup_memory_limit(root);
  };
  EXPECT_FALSE(limit_after_writing("proc/self/cgroup", "4:memory:/old/card\n0::/pod/card\n"));
  EXPECT_FALSE(limit_after_writing("sys/fs/cgroup/pod/card/memory.max", "max\n"));
  EXPECT_FALSE(limit_after_writing("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"));
  EXPECT_EQ(limit_after_writing("sys/fs/cgroup/memory/old/memory.limit_in_bytes", "400\n"), 400U);
  EXPECT_EQ(limit_after_writing("sys/fs/cgroup/pod/memory.max", "300\n"), 300U);
  EXPECT_EQ(limit_after_writing("sys/fs/cgroup/pod/card/memory.high", "200\n"), 200U);
  EXPECT_EQ(limit_after_writing("sys/fs/cgroup/memory.max", "100\n"), 100U);
  EXPECT_EQ(limit_after_writing("sys/fs/cgroup/memory/memory.stat", "rss 7\nhierarchical_memory_limit 50\n"),
            50U);
}

}  // namespace
}  // namespace akv::softcard
