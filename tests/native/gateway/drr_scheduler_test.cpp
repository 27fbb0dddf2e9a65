#include "gateway/io/drr_scheduler.hpp"

#include <gtest/gtest.h>

#include "gateway/harness.hpp"

namespace akv::gateway::test {
namespace {

std::shared_ptr<Batch> batch_of(std::uint64_t session, unsigned namespace_number = 0) {
  auto keyspace =
      std::make_shared<Keyspace>(Keyspace{.keys = kv::KeyDeriver("n", {}, 1), .id = {}, .namespace_id = 0});
  keyspace->group[0] = static_cast<std::byte>(namespace_number);
  auto batch = std::make_shared<Batch>();
  batch->session_id = session;
  batch->keyspace = keyspace;
  return batch;
}

// Schedules `count` commands at the given cost per session. Returns the number served per session.
std::map<std::uint64_t, int> serve(DrrScheduler& scheduler, int count,
                                   const std::map<std::uint64_t, std::int64_t>& costs) {
  std::map<std::uint64_t, int> served;
  for (int i = 0; i < count; ++i) {
    const std::uint64_t session = scheduler.current()->session_id;
    ++served[session];
    scheduler.charge(costs.at(session));
  }
  return served;
}

TEST(GatewayScheduler, SessionsGetEqualShares) {
  DrrScheduler scheduler;
  for (int i = 0; i < 31; ++i)
    scheduler.add(batch_of(1));
  scheduler.add(batch_of(2));
  auto served = serve(scheduler, 1600, {{1, 4096}, {2, 4096}});
  EXPECT_EQ(served[1], 800);
  EXPECT_EQ(served[2], 800);
}

TEST(GatewayScheduler, BackgroundWorkYieldsToSessions) {
  DrrScheduler scheduler;
  scheduler.add(batch_of(0));
  scheduler.add(batch_of(1));
  EXPECT_EQ(serve(scheduler, 1700, {{0, 4096}, {1, 4096}})[0], 100);
}

TEST(GatewayScheduler, SharesAreMeasuredInBytes) {
  DrrScheduler scheduler;
  scheduler.add(batch_of(1));
  scheduler.add(batch_of(2));
  auto served = serve(scheduler, 66'000, {{1, 1 << 20U}, {2, 16 << 10U}});
  const double ratio = static_cast<double>(served[2]) / served[1];
  EXPECT_NEAR(ratio, 64.0, 2.0);
}

TEST(GatewayScheduler, NamespacesGetEqualShares) {
  DrrScheduler scheduler;
  for (std::uint64_t session = 1; session <= 9; ++session)
    scheduler.add(batch_of(session, 1));
  scheduler.add(batch_of(10, 2));
  std::map<std::uint64_t, std::int64_t> costs;
  for (std::uint64_t session = 1; session <= 10; ++session)
    costs[session] = 4096;
  auto served = serve(scheduler, 3600, costs);
  EXPECT_NEAR(served[10], 1800, 16);
  EXPECT_NEAR(served[1], 200, 16);
}

TEST(GatewayScheduler, NewSessionWaitsOneQuantumPerSession) {
  DrrScheduler scheduler;
  for (std::uint64_t session = 1; session <= 4; ++session) {
    for (int i = 0; i < 8; ++i)
      scheduler.add(batch_of(session));
  }
  const std::map<std::uint64_t, std::int64_t> costs{{1, 4096}, {2, 4096}, {3, 4096}, {4, 4096}, {5, 4096}};
  serve(scheduler, 1000, costs);
  scheduler.add(batch_of(5));
  int waited = 0;
  while (scheduler.current()->session_id != 5) {
    scheduler.charge(4096);
    ++waited;
  }
  EXPECT_LE(waited, 4 * (DrrScheduler::kQuantum / 4096 + 1));
}

TEST(GatewayScheduler, BatchesOfASessionAlternate) {
  DrrScheduler scheduler;
  const auto first = batch_of(1);
  const auto second = batch_of(1);
  scheduler.add(first);
  scheduler.add(second);
  for (int i = 0; i < 100; ++i) {
    EXPECT_EQ(scheduler.current(), i % 2 == 0 ? first : second);
    scheduler.charge(4096);
  }
  scheduler.remove(*first);
  EXPECT_EQ(scheduler.current(), second);
  scheduler.remove(*second);
  EXPECT_TRUE(scheduler.empty());
}

TEST(GatewayScheduler, SubBatchesKeepTheirOrder) {
  DrrScheduler scheduler;
  const auto first = batch_of(1);
  const auto second = batch_of(1);
  for (const auto& sub_batch : {first, second}) {
    sub_batch->sharing_workers = 2;
    scheduler.add(sub_batch);
  }
  scheduler.charge(1 << 20U);
  EXPECT_EQ(scheduler.current(), first);
  scheduler.remove(*first);
  scheduler.add(first);
  EXPECT_EQ(scheduler.current(), first);
}

}  // namespace
}  // namespace akv::gateway::test
