// Cards with several paths. Each path is a FakeCard of its own, so that a test can break one.
#include <gtest/gtest.h>

#include <array>
#include <deque>

#include "card/fake_card.hpp"
#include "card/fixtures.hpp"
#include "card/path_policy.hpp"

namespace akv::card::test {
namespace {

constexpr std::uint64_t kBlock = 1U << 20U;
const TimePoint kStart = TimePoint{} + std::chrono::hours(1);

TEST(PathLoad, SlowLinkWinsOnlyAgainstALongBacklog) {
  PathLoad fast;
  PathLoad slow;
  fast.on_transferred(kBlock, milliseconds(1), kStart);
  slow.on_transferred(kBlock, milliseconds(10), kStart);
  fast.add(8 * kBlock);
  EXPECT_LT(fast.expected_latency(kBlock, kStart), slow.expected_latency(kBlock, kStart));
  fast.add(2 * kBlock);
  EXPECT_GT(fast.expected_latency(kBlock, kStart), slow.expected_latency(kBlock, kStart));
}

TEST(PathLoad, IdlePathIsMeasuredAgainWithOneCommand) {
  PathLoad load;
  EXPECT_EQ(load.expected_latency(kBlock, kStart).count(), 0);
  load.on_transferred(kBlock, milliseconds(100), kStart);
  const TimePoint stale = kStart + (PathLoad::kStaleLatencies + 1) * milliseconds(100);
  EXPECT_EQ(load.expected_latency(kBlock, stale).count(), 0);
  load.add(kBlock);
  EXPECT_DOUBLE_EQ(load.expected_latency(kBlock, stale).count(), 0.2);
  load.remove(kBlock);
  load.on_transferred(kBlock, milliseconds(1), stale);
  EXPECT_DOUBLE_EQ(load.expected_latency(kBlock, stale).count(), 0.001);
}

TEST(PathLoad, SmallTransferDoesNotMakeAnIdlePathLookSlow) {
  PathLoad load;
  load.on_transferred(4096, milliseconds(1), kStart);
  EXPECT_DOUBLE_EQ(load.expected_latency(kBlock, kStart).count(), 0.001);
}

TEST(Probation, ShortLivedReturnsBecomeRare) {
  Probation probation;
  EXPECT_EQ(probation.get().count(), 0);
  for (const int expected : {1, 4, 16, 64, 256, 1024, 1024}) {
    probation.on_lost(std::chrono::seconds(30));
    EXPECT_EQ(probation.get().count(), expected);
  }
  probation.on_lost(Probation::kStableUptime);
  EXPECT_EQ(probation.get(), Probation::kShortest);
}

::testing::AssertionResult wait_for_use(const NvmeCards& cards, const std::vector<bool>& in_use) {
  return wait_for_card(*cards.set, "CARD0", [&](const CardSnapshot& card) {
    return std::ranges::equal(card.paths, in_use, {}, &PathSnapshot::in_use);
  });
}

// One worker, and a card that has one value on both of its paths.
class TwoPaths {
 public:
  explicit TwoPaths(NvmeCardConfig config = quick_config()) : cards(std::move(config), 1) {
    CardSpec spec = links[0].spec();
    for (const FakeCard& link : links) {
      spec.paths = {link.path()};
      cards.set->apply({spec});
      EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", [&](const CardSnapshot& card) {
        return card.state == CardState::live && card.path == link.path().address().text();
      }));
      Request store(IoOp::store, key(0), value);
      EXPECT_EQ(cards.run(store).status, IoStatus::ok);
    }
    spec.paths = {links[1].path(), links[0].path()};
    cards.set->apply({spec});
    EXPECT_TRUE(wait_for_use(cards, {true, true}));
  }

  static NvmeCardConfig quick_config() {
    NvmeCardConfig config = test_config();
    config.path_timeout = milliseconds(100);
    return config;
  }

  // Submits reads and writes in one callback, so that both paths get some.
  void submit_transfers() {
    for (unsigned n = 1; n <= 8; ++n) {
      requests.emplace_back(IoOp::retrieve, key(0), std::vector<std::byte>(value.size()));
      requests.emplace_back(IoOp::store, key(n), value);
    }
    EXPECT_TRUE(cards.workers.call(0, [&] {
      IoQueue* const queue = cards.set->queue(0, "CARD0");
      return std::ranges::all_of(requests, [&](Request& request) { return queue->submit(request); });
    }));
  }

  void expect_unharmed() {
    for (Request& request : requests) {
      EXPECT_EQ(request.wait().status, IoStatus::ok);
      EXPECT_EQ(request.bytes, value);
    }
    const CardSnapshot card = cards.snapshot();
    EXPECT_EQ(card.state, CardState::live);
    EXPECT_EQ(card.timeouts + card.strikes + card.errors, 0U);
  }

  const std::vector<std::byte> value = pattern(50'000, 1);
  std::deque<Request> requests;
  std::array<FakeCard, 2> links;
  NvmeCards cards;
};

TEST(CardPaths, OneWorkerUsesBoth) {
  TwoPaths card;
  card.submit_transfers();
  card.expect_unharmed();
  const CardSnapshot snapshot = card.cards.snapshot();
  EXPECT_EQ(snapshot.path, snapshot.paths[0].address + " " + snapshot.paths[1].address);
  EXPECT_EQ(snapshot.paths[0].bytes_in + snapshot.paths[1].bytes_in, snapshot.bytes_in);
  for (const PathSnapshot& path : snapshot.paths) {
    EXPECT_GT(path.bytes_in, 0U);
    EXPECT_GT(path.bytes_out, 0U);
  }
}

TEST(CardPaths, TransfersSurviveAConnectionThatBreaksInTheMiddle) {
  TwoPaths card;
  const std::uint64_t reconnects = card.cards.snapshot().reconnects;
  card.links[0].change([](TargetBehavior& link) { link.disconnect_after = 20'000; });
  card.submit_transfers();
  card.expect_unharmed();
  EXPECT_TRUE(wait_for_card(*card.cards.set, "CARD0", [](const CardSnapshot& now) {
    return now.paths[1].reconnects == 1 && now.paths[1].in_use;
  }));
  EXPECT_EQ(card.cards.snapshot().reconnects, reconnects);
}

TEST(CardPaths, SilentLinkIsClosedWithoutStrikes) {
  TwoPaths card;
  card.links[0].change([](TargetBehavior& link) { link.hold_io = link.drop_keep_alives = true; });
  card.submit_transfers();
  card.expect_unharmed();
  EXPECT_NE(card.cards.snapshot().paths[1].last_error.find("another path"), std::string::npos);
}

TEST(CardPaths, PathThatPassesOnlyKeepAlivesIsClosedWithoutStrikes) {
  NvmeCardConfig config = test_config();
  config.io_timeout = milliseconds(2000);
  TwoPaths card(config);
  card.links[0].change([](TargetBehavior& link) { link.stall_mid_transfer = true; });
  card.submit_transfers();
  card.expect_unharmed();
}

TEST(CardPaths, CardThatHangsOnBothStrikesOut) {
  NvmeCardConfig config = test_config();
  config.io_timeout = milliseconds(1000);
  config.probe_backoff_first = config.probe_backoff_cap = std::chrono::hours(1);
  TwoPaths card(config);
  for (FakeCard& link : card.links)
    link.change([](TargetBehavior& behavior) { behavior.hold_io = true; });
  card.submit_transfers();
  for (Request& request : card.requests)
    EXPECT_NE(request.wait().status, IoStatus::ok);
  EXPECT_TRUE(wait_for_card(*card.cards.set, "CARD0", CardState::circuit_open));
}

TEST(CardPaths, RemovedPathHandsOverItsCommands) {
  TwoPaths card(test_config());
  card.links[0].change([](TargetBehavior& link) { link.hold_io = true; });
  card.submit_transfers();
  card.cards.set->apply({card.links[1].spec()});
  card.expect_unharmed();
}

TEST(CardPaths, PrefersRdmaOnceThatPathLeadsToTheCard) {
  FakeCard tcp;
  FakeCard rdma({.serial = "OTHER"});
  NvmeCardConfig config = test_config();
  // Carries the RDMA path over TCP, so that the test needs no device.
  config.driver = [&](const std::string&) {
    return [&](Reactor& reactor, transport::QueuePairConfig queue, transport::QueuePairListener& listener) {
      if (queue.address.transport() == Transport::rdma) queue.address = rdma.path().address();
      return transport::make_queue_pair(reactor, queue, listener);
    };
  };
  NvmeCards cards(config);
  auto spec = tcp.spec();
  spec.paths.push_back({"rdma", "127.0.0.1", "1"});
  cards.set->apply({spec});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", [](const CardSnapshot& card) {
    return card.state == CardState::live && card.paths.back().attempts > 5;
  }));
  EXPECT_EQ(cards.snapshot().paths[1].fault, CardFault::wrong_serial);
  EXPECT_EQ(cards.snapshot().paths[0].attempts, 1U);

  const auto store_some = [&](unsigned first) {
    for (unsigned n = first; n < first + 4; ++n) {
      Request store(IoOp::store, key(n), pattern(100, n));
      EXPECT_EQ(cards.run(store).status, IoStatus::ok);
    }
  };
  rdma.change([](TargetBehavior& link) { link.serial = "CARD0"; });
  ASSERT_TRUE(wait_for_use(cards, {false, true}));
  store_some(0);
  EXPECT_EQ(rdma.stored_values(), 4U);

  rdma.change([](TargetBehavior& link) { link.serial = "OTHER"; });
  rdma.disconnect_all();
  ASSERT_TRUE(wait_for_use(cards, {true, false}));
  store_some(4);
  EXPECT_EQ(tcp.stored_values(), 4U);
}

}  // namespace
}  // namespace akv::card::test
