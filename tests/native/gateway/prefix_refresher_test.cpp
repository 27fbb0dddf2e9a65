// Background commands that keep blocks in use from being evicted.
#include <gtest/gtest.h>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

class GatewayPrefixRefresh : public GatewayTransfer {
 protected:
  GatewayPrefixRefresh() : GatewayTransfer(refreshing_limits()) {}

  static Limits refreshing_limits() {
    Limits limits = test_limits();
    limits.refresh_interval = {};
    return limits;
  }
  void expect_refreshed(std::uint64_t blocks) {
    ASSERT_TRUE(
        harness.run_until([&] { return harness.counter(Counter::prefix_blocks_refreshed) >= blocks; }));
    harness.run_loop(20);
    EXPECT_EQ(harness.counter(Counter::prefix_blocks_refreshed), blocks);
  }
};

TEST_F(GatewayPrefixRefresh, PutRetrievesOnlyThePrefixBlocksNotTransferredLately) {
  ASSERT_EQ(client.call(inline_put({7, 8}, 100, 1, key_range(0, 7)))->entry(0), EntryStatus::ok);
  ASSERT_EQ(client.call(inline_put({9}, 100, 2, key_range(0, 9)))->entry(0), EntryStatus::ok);
  expect_refreshed(7);
  EXPECT_EQ(commands(card::IoOp::retrieve), 7);
}

}  // namespace
}  // namespace akv::gateway::test
