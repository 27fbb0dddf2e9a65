#include <gtest/gtest.h>

#include "softcard/target/peer.hpp"
#include "softcard/transport/transfers.hpp"
#include "softcard/transport/tx_queue.hpp"

namespace akv::softcard {
namespace {

// Includes PDUs without data and payloads that pin a larger buffer.
TEST(TxQueue, CountsPinnedMemory) {
  TxQueue queue;
  for (int i = 0; i < 1000; ++i)
    queue.push(nvme::CapsuleResp{}, {});
  EXPECT_GE(queue.held(), 1000 * 168U);
  const auto before = queue.held();
  const auto owner = allocate_bytes(4096);
  queue.push(nvme::DataPdu{}, {}, {.owner = owner, .bytes = {owner.get(), 1}, .memory = 4096});
  EXPECT_GE(queue.held(), before + 4096);
}

struct CountingWaiter final : Waiter {
  void wake() override { ++calls; }
  int calls{0};
};

TEST(ReceiveBudget, AlwaysAdmitsOneTransferPerConnection) {
  ReceiveBudget budget(1000);
  EXPECT_TRUE(budget.take(1000, 0));
  EXPECT_TRUE(budget.take(500, 0)) << "first transfer of another connection";
  EXPECT_FALSE(budget.take(1, 500));
  budget.release(1500);
  EXPECT_TRUE(budget.take(100, 0));
  EXPECT_TRUE(budget.take(150, 100)) << "a quarter of the limit";
  EXPECT_FALSE(budget.take(1, 250));
  EXPECT_EQ(budget.used(), 250U);
}

TEST(ReceiveBudget, WakesEachWaiterOnce) {
  ReceiveBudget budget(1000);
  CountingWaiter first;
  CountingWaiter second;
  CountingWaiter cancelled;
  for (auto* const waiter : {&first, &second, &second, &cancelled})
    budget.wait(*waiter);
  budget.cancel(cancelled);
  ASSERT_TRUE(budget.take(20, 0));
  budget.release(10);
  budget.wait(first);
  budget.release(10);
  EXPECT_EQ(first.calls, 2);
  EXPECT_EQ(second.calls, 1);
  EXPECT_EQ(cancelled.calls, 0);
}

TEST(Quota, WakesWaitersWhenHalfIsFree) {
  Quota quota(100);
  CountingWaiter waiter;
  quota.charge(100);
  EXPECT_FALSE(quota.wait(waiter));
  quota.charge(1);
  quota.release(50);
  EXPECT_TRUE(quota.wait(waiter));
  EXPECT_EQ(waiter.calls, 0);
  quota.release(1);
  EXPECT_EQ(waiter.calls, 1);
  EXPECT_FALSE(quota.wait(waiter));
  quota.release(1000);
  EXPECT_EQ(quota.used(), 0U);
}

nvme::KvCommand store_of(std::uint32_t size) {
  nvme::KvCommand command;
  command.opcode = nvme::KvOpcode::store;
  command.size = size;
  return command;
}

TEST(Transfers, StartInOrderAndReleaseBudget) {
  ReceiveBudget budget(400);
  std::atomic<std::uint64_t> host_bytes{0};
  {
    TransferTable transfers(budget, host_bytes);
    const auto first = transfers.start(1, store_of(100));
    ASSERT_TRUE(first);
    EXPECT_FALSE(transfers.start(2, store_of(50)));
    EXPECT_FALSE(transfers.start(3, store_of(60)));
    EXPECT_TRUE(transfers.contains_cid(3));
    EXPECT_EQ(transfers.size(), 3U);
    EXPECT_FALSE(transfers.start_waiting());
    EXPECT_EQ(transfers.finish(*first).cid, 1);
    EXPECT_FALSE(transfers.start_waiting()) << "memory stays charged until release()";
    transfers.release(100);
    const auto second = transfers.start_waiting();
    ASSERT_TRUE(second);
    EXPECT_EQ(transfers.find(*second)->cid, 2);
    EXPECT_TRUE(transfers.cancel_waiting(3));
    EXPECT_FALSE(transfers.cancel_waiting(2)) << "already started";
    EXPECT_EQ(transfers.find(99), nullptr);
    EXPECT_EQ(budget.used(), 50U);
  }
  EXPECT_EQ(budget.used(), 0U);
}

TEST(Transfers, ExpireAfterDeadline) {
  ReceiveBudget budget(400);
  std::atomic<std::uint64_t> host_bytes{0};
  TransferTable transfers(budget, host_bytes);
  const auto tag = transfers.start(1, store_of(10));
  const TimePoint now{std::chrono::hours(1)};
  EXPECT_FALSE(transfers.has_expired(now));
  transfers.find(*tag)->deadline = now;
  EXPECT_FALSE(transfers.has_expired(now));
  EXPECT_TRUE(transfers.has_expired(now + std::chrono::milliseconds(1)));
}

}  // namespace
}  // namespace akv::softcard
