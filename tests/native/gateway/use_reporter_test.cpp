// Background commands that keep blocks in use from being evicted.
#include <gtest/gtest.h>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

class GatewayUses : public GatewayCache {
 protected:
  GatewayUses() : GatewayCache(512U << 10U, reporting_limits()) {}

  static Limits reporting_limits() {
    Limits limits = test_limits();
    limits.use_report_delay = {};
    return limits;
  }
  void expect_reported(std::uint64_t uses) {
    ASSERT_TRUE(harness.run_until([&] { return harness.counter(Counter::uses_reported) >= uses; }));
    harness.run_loop(20);
    EXPECT_EQ(harness.counter(Counter::uses_reported), uses);
  }
};

TEST_F(GatewayUses, CacheHitsAreMergedAndDoNotWaitForTheCard) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  ASSERT_TRUE(reads_back(1, 1));
  queue().hold = true;
  ASSERT_TRUE(exists(1));
  wait_held(1);
  for (int i = 0; i < 20; ++i)
    ASSERT_TRUE(reads_back(1, 1));
  queue().resume();
  expect_reported(2);
  EXPECT_EQ(commands(card::IoOp::exist), 2);
}

TEST_F(GatewayUses, PutRetrievesOnlyThePrefixBlocksNotTransferredLately) {
  ASSERT_EQ(client.call(inline_put({7, 8}, 100, 1, key_range(0, 7)))->entry(0), EntryStatus::ok);
  ASSERT_EQ(client.call(inline_put({9}, 100, 2, key_range(0, 9)))->entry(0), EntryStatus::ok);
  expect_reported(7);
  EXPECT_EQ(commands(card::IoOp::retrieve), 7);
}

}  // namespace
}  // namespace akv::gateway::test
