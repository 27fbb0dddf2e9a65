#include <gtest/gtest.h>

#include <atomic>

#include "card/fake_card.hpp"
#include "card/fixtures.hpp"
#include "card/path_selector.hpp"

namespace akv::card::test {
namespace {

const CardPath kTcpPath{"tcp", "192.0.2.1", "4420"};
const CardPath kRdmaPath{"rdma", "192.0.2.1", "4420"};

unsigned probes_until_failback(PathSelector& paths) {
  unsigned probes = 1;
  while (!paths.on_probe(true))
    ++probes;
  return probes;
}

TEST(PathSelector, PrefersRdmaAndBacksOffAfterEachRound) {
  PathSelector paths;
  paths.set_paths({kTcpPath, kRdmaPath});
  EXPECT_EQ(paths.current(), kRdmaPath);
  EXPECT_FALSE(paths.failback_candidate());
  paths.on_connect_failed();
  EXPECT_EQ(paths.current(), kTcpPath);
  EXPECT_FALSE(paths.exhausted());
  paths.on_connect_failed();
  EXPECT_EQ(paths.current(), kRdmaPath);
  EXPECT_TRUE(paths.exhausted());
}

TEST(PathSelector, IntermittentPathIsNeverChosen) {
  PathSelector paths;
  ASSERT_TRUE(paths.set_paths({kTcpPath, kRdmaPath}, kTcpPath));
  for (int probe = 0; probe < 30; ++probe)
    EXPECT_FALSE(paths.on_probe(probe % 3 != 0));
  EXPECT_EQ(paths.current(), kTcpPath);
}

TEST(PathSelector, ShortLivedFailbacksBecomeRare) {
  PathSelector paths;
  paths.set_paths({kTcpPath, kRdmaPath});
  for (const unsigned expected : {3U, 6U, 12U, 24U, 48U, 96U, 192U, 384U, 384U}) {
    paths.on_connection_lost(std::chrono::seconds(30));
    EXPECT_EQ(probes_until_failback(paths), expected);
  }
  paths.on_connection_lost(PathSelector::kStableUptime);
  EXPECT_EQ(probes_until_failback(paths), 3U);
}

TEST(CardPaths, FailsBackOnlyOnceThePreferredPathLeadsToTheCard) {
  FakeCard card;
  FakeCard stranger({.serial = "OTHER"});
  std::atomic<bool> repaired{false};
  std::atomic<int> rdma_attempts{0};
  NvmeCardConfig config = test_config();
  config.failback_interval = milliseconds(200);
  // Carries the admin queue of the RDMA path over TCP, so that the test needs no device.
  config.driver = [&](const std::string&) {
    return [&](Reactor& reactor, transport::QueuePairConfig queue, transport::QueuePairListener& listener) {
      if (queue.address.transport() == Transport::rdma) {
        ++rdma_attempts;
        queue.address = (repaired ? card : stranger).path().address();
      }
      return transport::make_queue_pair(reactor, queue, listener);
    };
  };
  NvmeCards cards(config);
  auto spec = card.spec();
  spec.paths.push_back({"rdma", "127.0.0.1", "1"});
  cards.set->apply({spec});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", [&](const CardSnapshot&) { return rdma_attempts > 5; }));
  EXPECT_EQ(cards.snapshot().state, CardState::live);
  EXPECT_EQ(cards.snapshot().attempts, 2U);
  repaired = true;
  // Its I/O queues cannot connect, so the card returns to TCP.
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", [](const CardSnapshot& now) {
    return now.attempts >= 4 && now.state == CardState::live;
  }));
}

}  // namespace
}  // namespace akv::card::test
