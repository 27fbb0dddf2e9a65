// Command timeouts, strikes and buffer quarantine.
#include <gtest/gtest.h>

#include <algorithm>
#include <thread>

#include "card/fake_card.hpp"
#include "card/fixtures.hpp"

namespace akv::card::test {
namespace {

using std::chrono::milliseconds;

auto hung_with(std::string part) {
  return [part = std::move(part)](const CardSnapshot& card) {
    return card.fault == CardFault::hung && card.last_error.find(part) != std::string::npos;
  };
}

NvmeCardConfig short_deadline() {
  auto config = test_config();
  config.io_timeout = milliseconds(300);
  return config;
}

struct CardTimeout : ::testing::Test {
  explicit CardTimeout(NvmeCardConfig config = short_deadline()) : cards(std::move(config), 1) {
    cards.set->apply({target.spec()});
    EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
    Request store(IoOp::store, key(1), pattern(5000, 1));
    EXPECT_EQ(cards.run(store).status, IoStatus::ok);
    target.change([](TargetBehavior& current) { current.hold_io = current.drop_aborts = true; });
  }
  void resume_io() {
    target.change([](TargetBehavior& current) { current.hold_io = false; });
  }

  FakeCard target;
  NvmeCards cards;
};

// The quarantine lasts io_timeout * io_timeout_strikes, which here exceeds kTimeout.
struct CardQuarantine : CardTimeout {
  CardQuarantine() : CardTimeout(long_quarantine()) {}
  static NvmeCardConfig long_quarantine() {
    auto config = short_deadline();
    config.io_timeout_strikes = 100;
    return config;
  }
};

TEST_F(CardQuarantine, LateCompletionReleasesBuffer) {
  Request retrieve(IoOp::retrieve, key(1), std::vector<std::byte>(5000));
  const TimePoint before = monotonic_now();
  ASSERT_TRUE(cards.submit(retrieve));
  EXPECT_EQ(retrieve.wait_completed().status, IoStatus::timeout);
  EXPECT_GE(monotonic_now() - before, milliseconds(299));
  EXPECT_FALSE(retrieve.is_released());
  EXPECT_EQ(cards.snapshot().inflight, 1U);
  resume_io();
  EXPECT_EQ(retrieve.wait().status, IoStatus::timeout);
  const CardSnapshot snapshot = cards.snapshot();
  EXPECT_EQ(snapshot.state, CardState::live);
  EXPECT_EQ(snapshot.fault, CardFault::slow);
  EXPECT_EQ(snapshot.timeouts, 1U);
  EXPECT_EQ(snapshot.inflight, 0U);
}

TEST_F(CardTimeout, ThreeStrikesDisconnect) {
  std::vector<std::unique_ptr<Request>> requests;
  for (unsigned n = 0; n < 3; ++n) {
    requests.push_back(std::make_unique<Request>(IoOp::retrieve, key(1), std::vector<std::byte>(5000)));
    ASSERT_TRUE(cards.submit(*requests.back()));
  }
  for (auto& request : requests)
    EXPECT_EQ(request->wait().status, IoStatus::timeout);
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", hung_with("3 consecutive commands timed out after 300 ms")));
  resume_io();
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", [](const CardSnapshot& card) {
    return card.state == CardState::live && card.reconnects >= 1;
  }));
}

TEST_F(CardTimeout, RequestsAfterLastStrikeAreDisconnected) {
  std::vector<std::unique_ptr<Request>> requests;
  for (unsigned n = 0; n < 6; ++n) {
    requests.push_back(std::make_unique<Request>(IoOp::exist, key(1)));
    ASSERT_TRUE(cards.submit(*requests.back()));
  }
  std::size_t timeouts = 0;
  for (auto& request : requests)
    timeouts += request->wait().status == IoStatus::timeout ? 1U : 0U;
  EXPECT_EQ(timeouts, 3U);
}

// Also fails if the previous round's quarantine timer delays a timeout.
TEST_F(CardQuarantine, TimelyCompletionResetsStrikes) {
  for (int round = 0; round < 3; ++round) {
    Request late(IoOp::exist, key(1));
    ASSERT_TRUE(cards.submit(late));
    EXPECT_EQ(late.wait_completed().status, IoStatus::timeout);
    resume_io();
    EXPECT_EQ(late.wait().status, IoStatus::timeout);
    EXPECT_EQ(cards.snapshot().strikes, 1U);
    Request quick(IoOp::exist, key(1));
    EXPECT_EQ(cards.run(quick).status, IoStatus::ok);
    EXPECT_EQ(cards.snapshot().strikes, 0U);
    target.change([](TargetBehavior& current) { current.hold_io = true; });
  }
  EXPECT_EQ(cards.snapshot().reconnects, 0U);
  EXPECT_EQ(cards.snapshot().timeouts, 3U);
}

TEST_F(CardQuarantine, NoProgressCallbacksAfterTimeout) {
  target.change([](TargetBehavior& current) {
    current.hold_io = false;
    current.stall_mid_transfer = true;
  });
  Request retrieve(IoOp::retrieve, key(1), std::vector<std::byte>(5000));
  ASSERT_TRUE(cards.submit(retrieve));
  EXPECT_EQ(retrieve.wait_completed().status, IoStatus::timeout);
  const std::size_t seen = retrieve.seen.size();
  EXPECT_GT(seen, 0U);
  EXPECT_LT(seen, 5000U);
  target.change([](TargetBehavior& current) { current.stall_mid_transfer = false; });
  EXPECT_EQ(retrieve.wait().status, IoStatus::timeout);
  EXPECT_EQ(retrieve.seen.size(), seen);
  EXPECT_EQ(retrieve.bytes, pattern(5000, 1)) << "late data still fills the quarantined buffer";
}

TEST(CardTimeouts, UnsentCommandsAreNotStrikes) {
  auto config = short_deadline();
  config.max_inflight_bytes = 5000;
  FakeCard target({.hold_io = true, .drop_aborts = true});
  NvmeCards cards(config, 1);
  cards.set->apply({target.spec()});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  std::vector<std::unique_ptr<Request>> requests;
  for (unsigned n = 0; n < 5; ++n)
    requests.push_back(std::make_unique<Request>(IoOp::retrieve, key(1), std::vector<std::byte>(5000)));
  const bool accepted = cards.workers.call(0, [&] {
    return std::ranges::all_of(requests,
                               [&](auto& each) { return cards.set->queue(0, "CARD0")->submit(*each); });
  });
  ASSERT_TRUE(accepted);
  for (auto& request : requests)
    EXPECT_EQ(request->wait_completed().status, IoStatus::timeout);
  target.change([](TargetBehavior& current) { current.hold_io = false; });
  EXPECT_EQ(requests.front()->wait().status, IoStatus::timeout);
  const CardSnapshot snapshot = cards.snapshot();
  EXPECT_EQ(snapshot.state, CardState::live);
  EXPECT_EQ(snapshot.reconnects, 0U);
  EXPECT_EQ(snapshot.timeouts, 5U);
}

// Simulates a suspended process. The pending data takes several reactor iterations to read.
TEST(CardTimeouts, LocalStallCausesNoTimeouts) {
  constexpr std::size_t kValue = 1U << 20U;
  auto config = test_config();
  config.io_timeout = milliseconds(2000);
  config.max_inflight_bytes = 8 * kValue;
  FakeCard target;
  NvmeCards cards(config, 1);
  cards.set->apply({target.spec()});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  Request store(IoOp::store, key(1), pattern(kValue, 1));
  ASSERT_EQ(cards.run(store).status, IoStatus::ok);
  target.change([](TargetBehavior& current) { current.hold_io = true; });
  std::vector<std::unique_ptr<Request>> requests;
  for (unsigned n = 0; n < 6; ++n) {
    requests.push_back(std::make_unique<Request>(IoOp::retrieve, key(1), std::vector<std::byte>(kValue)));
    ASSERT_TRUE(cards.submit(*requests.back()));
  }
  cards.workers.call(0, [&] {
    target.change([](TargetBehavior& current) { current.hold_io = false; });
    std::this_thread::sleep_for(config.io_timeout + milliseconds(100));
  });
  for (auto& request : requests) {
    EXPECT_EQ(request->wait().status, IoStatus::ok);
    EXPECT_EQ(request->bytes, store.bytes);
  }
  const CardSnapshot snapshot = cards.snapshot();
  EXPECT_EQ(snapshot.state, CardState::live);
  EXPECT_EQ(snapshot.reconnects, 0U);
  EXPECT_EQ(snapshot.timeouts, 0U);
}

// Otherwise the command would pin its buffer forever.
// Any probe that waits for this backoff fails the test.
struct CardReadmission : CardTimeout {
  CardReadmission() : CardTimeout(endless_backoff()) {}
  static NvmeCardConfig endless_backoff() {
    auto config = short_deadline();
    config.io_timeout_strikes = 1;
    config.probe_backoff_first = config.probe_backoff_cap = std::chrono::hours(1);
    return config;
  }
};

TEST_F(CardReadmission, HealthyPlanStartsProbesThatRepeatUntilTheStallEnds) {
  Request stalled(IoOp::exist, key(1));
  EXPECT_EQ(cards.run(stalled).status, IoStatus::timeout);
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::circuit_open));
  CardSpec spec = target.spec();
  for (const bool healthy : {false, true}) {
    spec.healthy = healthy;
    cards.set->apply({spec});
  }
  const auto probe_timed_out = [](const CardSnapshot& card) { return card.reconnects >= 2; };
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", probe_timed_out));
  resume_io();
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
}

// Threat model: a card cannot write outside a buffer, or block a buffer indefinitely through a network
// transfer.
TEST_F(CardTimeout, QuarantineExpiryDisconnects) {
  Request lost(IoOp::retrieve, key(1), std::vector<std::byte>(5000));
  ASSERT_TRUE(cards.submit(lost));
  EXPECT_EQ(lost.wait().status, IoStatus::timeout);
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", hung_with("timed-out command never completed")));
}

}  // namespace
}  // namespace akv::card::test
