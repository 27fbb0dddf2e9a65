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

constexpr std::uint32_t kUnit = 1U << 20U;

struct BudgetUser {
  explicit BudgetUser(BufferBudget& budget,
                      std::shared_ptr<std::uint64_t> host = std::make_shared<std::uint64_t>())
      : account(budget, std::move(host), waiter) {}

  SharedReservation reserve(std::uint64_t units) { return account.reserve(units * kUnit); }

  CountingWaiter waiter;
  BufferAccount account;
};

TEST(BufferBudget, GrantsInOrderOfArrival) {
  BufferBudget budget(std::uint64_t{16} * kUnit);
  BudgetUser holder(budget);
  BudgetUser large(budget);
  BudgetUser small(budget);
  auto held = holder.reserve(10);
  EXPECT_FALSE(holder.account.delays_others());
  EXPECT_FALSE(large.reserve(20));
  EXPECT_FALSE(small.reserve(1)) << "it fits, but would starve the large value";
  EXPECT_TRUE(holder.account.delays_others());
  held.reset();
  EXPECT_EQ(large.waiter.calls, 1);
  held = large.reserve(20);
  ASSERT_TRUE(held) << "a value above the limit is admitted alone";
  EXPECT_EQ(small.waiter.calls, 0);
  held->shrink(kUnit);
  EXPECT_EQ(small.waiter.calls, 1);
  small.account.cancel();
  EXPECT_EQ(budget.used(), kUnit);
}

TEST(BufferBudget, AConnectionOrHostAtItsShareDelaysNoOther) {
  BufferBudget budget(std::uint64_t{16} * kUnit);
  const auto host = std::make_shared<std::uint64_t>();
  BudgetUser first(budget, host);
  BudgetUser second(budget, host);
  BudgetUser third(budget, host);
  BudgetUser stranger(budget);
  std::vector held{first.reserve(4)};
  EXPECT_FALSE(first.reserve(1));
  held.push_back(second.reserve(8));
  EXPECT_FALSE(second.account.delays_others());
  EXPECT_FALSE(third.reserve(1));
  EXPECT_TRUE(second.account.delays_others());
  held.push_back(stranger.reserve(3));
  EXPECT_FALSE(stranger.account.delays_others());
  EXPECT_EQ(budget.used(), 15 * kUnit);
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

TEST(BufferQueue, StartsInOrderAndReturnsWhatACancelledCommandWasGranted) {
  BufferBudget budget(std::uint64_t{16} * kUnit);
  BudgetUser user(budget);
  BufferQueue queue(user.account);
  queue.push({.cid = 1, .buffer_bytes = 4 * kUnit});
  queue.push({.cid = 2, .buffer_bytes = 2 * kUnit});
  queue.push({.cid = 3, .buffer_bytes = kUnit});
  auto started = queue.pop();
  EXPECT_EQ(started->cid, 1);
  EXPECT_FALSE(queue.pop());
  EXPECT_TRUE(queue.contains_cid(3));
  EXPECT_FALSE(queue.cancel(1)) << "already started";
  started.reset();
  EXPECT_TRUE(queue.cancel(2));
  started = queue.pop();
  EXPECT_EQ(started->cid, 3);
  EXPECT_EQ(budget.used(), kUnit);
  started.reset();
  EXPECT_EQ(budget.used(), 0U);
}

TEST(Transfers, ExpireAfterDeadline) {
  TransferTable transfers;
  const TimePoint now{std::chrono::hours(1)};
  EXPECT_NE(transfers.find(transfers.start({{}, nullptr, now})), nullptr);
  EXPECT_EQ(transfers.find(99), nullptr);
  EXPECT_FALSE(transfers.has_expired(now));
  EXPECT_TRUE(transfers.has_expired(now + std::chrono::milliseconds(1)));
}

}  // namespace
}  // namespace akv::softcard
