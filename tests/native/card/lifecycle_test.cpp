// Card lifecycle: identity checks, failover between paths, reconnects and removal.
#include <gtest/gtest.h>

#include <set>

#include "base/events.hpp"
#include "card/card_status.hpp"
#include "card/fake_card.hpp"
#include "card/fixtures.hpp"
#include "transport/test_client.hpp"

namespace akv::card::test {
namespace {

using std::chrono::milliseconds;
using transport::test::contains;

// Matches a card that is out of service with `fault` and has `part` in last_error.
auto failed_with(CardFault fault, std::string part) {
  return [fault, part = std::move(part)](const CardSnapshot& card) {
    return card.state == state_for(fault) && card.fault == fault &&
           card.last_error.find(part) != std::string::npos;
  };
}

TEST(CardFault, NamesAreUnique) {
  std::set<std::string_view> names;
  for (auto fault = CardFault::none; fault <= CardFault::local_error;
       fault = static_cast<CardFault>(static_cast<int>(fault) + 1)) {
    EXPECT_TRUE(names.insert(to_string(fault)).second) << to_string(fault);
  }
}

TEST(CardFault, RecentFaultExpiresAfterTenSeconds) {
  RecentFault recent;
  const TimePoint begin = monotonic_now();
  EXPECT_EQ(recent.at(begin), CardFault::none);
  recent.record(CardFault::corrupt_values, begin);
  recent.record(CardFault::slow, begin + milliseconds(500));
  EXPECT_EQ(recent.at(begin + milliseconds(10'499)), CardFault::slow);
  EXPECT_EQ(recent.at(begin + milliseconds(10'502)), CardFault::none);
}

TEST(CardLifecycle, RetriesUntilSerialMatches) {
  FakeCard target({.serial = "OTHER"});
  NvmeCards cards;
  cards.set->apply({target.spec()});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::wrong_serial, "OTHER")));
  EXPECT_FALSE(cards.ready(0));
  target.change([](TargetBehavior& current) { current.serial = "CARD0"; });
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
}

TEST(CardLifecycle, RechecksSerialOnReconnect) {
  FakeCard target;
  NvmeCards cards;
  cards.set->apply({target.spec()});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  target.change([](TargetBehavior& current) { current.serial = "OTHER"; });
  target.disconnect_all();
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::wrong_serial, "OTHER")));
  Request request(IoOp::exist, key(1));
  EXPECT_FALSE(cards.submit(request));
}

TEST(CardLifecycle, ReportsMissingKvNamespace) {
  FakeCard none({.kv_namespace = false});
  FakeCard old({.io_command_sets = false});
  NvmeCards cards;
  auto second = old.spec("CARD1");
  cards.set->apply({none.spec(), second});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::no_kv_namespace, "no KV namespace")));
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD1",
                            failed_with(CardFault::no_kv_namespace, "only the NVM command set")));
}

TEST(CardLifecycle, SelectsNamespaceByUuid) {
  FakeCard target;
  NvmeCards cards;
  auto spec = target.spec();
  spec.uuid = "99999999-0000-0000-0000-000000000000";
  cards.set->apply({spec});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::no_kv_namespace, kUuid)));
  spec.uuid = kUuid;
  cards.set->apply({spec});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
}

TEST(CardLifecycle, WorkersShareFewerQueues) {
  for (const bool refused : {false, true}) {
    TargetBehavior behavior;
    if (refused) behavior.refused_from_queue = 2;
    if (!refused) behavior.granted_queues = 1;
    FakeCard target(behavior);
    NvmeCards cards;
    cards.set->apply({target.spec()});
    ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
    EXPECT_EQ(cards.snapshot().queues, 1U);
    EXPECT_TRUE(cards.ready(0));
    EXPECT_FALSE(cards.ready(1));
    EXPECT_EQ(cards.workers.call(1, [&] { return cards.set->serving_worker(1, "CARD0"); }), 0U);
  }
}

TEST(CardLifecycle, ReportsTooFewQueues) {
  FakeCard target({.refused_from_queue = 1});
  NvmeCards cards;
  cards.set->apply({target.spec()});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::too_few_queues, "was refused")));
  EXPECT_EQ(cards.workers.call(1, [&] { return cards.set->serving_worker(1, "CARD0"); }), std::nullopt);
}

TEST(CardLifecycle, DisconnectFailsRequestsAndReconnects) {
  FakeCard target({.hold_io = true});
  NvmeCards cards;
  cards.set->apply({target.spec()});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  Request request(IoOp::exist, key(1));
  ASSERT_TRUE(cards.submit(request));
  target.disconnect_all();
  EXPECT_EQ(request.wait().status, IoStatus::disconnected);
  target.change([](TargetBehavior& current) { current.hold_io = false; });
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", [](const CardSnapshot& card) {
    return card.state == CardState::live && card.reconnects == 1;
  }));
  const CardFault fault = cards.snapshot().fault;
  EXPECT_TRUE(fault == CardFault::closed || fault == CardFault::reset) << to_string(fault);
  Request again(IoOp::exist, key(1));
  EXPECT_EQ(cards.run(again).status, IoStatus::not_found);
}

TEST(CardLifecycle, KeepAliveTimeoutDisconnects) {
  auto config = test_config();
  config.keep_alive = milliseconds(200);
  FakeCard target({.drop_keep_alives = true});
  NvmeCards cards(config);
  cards.set->apply({target.spec()});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::hung, "Keep Alive timed out")));
  target.change([](TargetBehavior& current) { current.drop_keep_alives = false; });
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
}

TEST(CardLifecycle, FailsOverToNextPath) {
  FakeCard target;
  std::optional<CardPath> dead;
  {
    const FakeCard stopped;
    dead = stopped.path();
  }
  NvmeCards cards;
  auto spec = target.spec();
  spec.paths.insert(spec.paths.begin(), *dead);
  cards.set->apply({spec});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  EXPECT_TRUE(contains(cards.snapshot().path, target.path().trsvcid));
}

TEST(CardLifecycle, ReconnectsOnlyWhenPathIsRemoved) {
  FakeCard original;
  FakeCard replacement;
  NvmeCards cards;
  cards.set->apply({original.spec()});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  auto spec = original.spec();
  spec.paths.push_back(replacement.path());
  cards.set->apply({spec});
  spec.paths = {replacement.path()};
  const std::size_t before = original.connects();
  cards.set->apply({spec});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", [&](const CardSnapshot& card) {
    return card.state == CardState::live && card.path.ends_with(replacement.path().trsvcid);
  }));
  EXPECT_EQ(original.connects(), before);
}

TEST(CardLifecycle, NewCardHasNoFaultBeforeItsWorkerRuns) {
  FakeCard target;
  NvmeCards cards(test_config(), 1);
  const CardSnapshot card = cards.workers.call(0, [&] {
    cards.set->apply({target.spec()});
    return cards.snapshot();
  });
  EXPECT_EQ(card.state, CardState::connecting);
  EXPECT_EQ(card.fault, CardFault::none);
}

TEST(CardLifecycle, InvalidPathsDoNotAffectOtherCards) {
  FakeCard target;
  NvmeCards cards;
  CardSpec none{"NONE", "nqn.none", "", {}};
  CardSpec fc{"FC", "nqn.fc", "", {{"fc", "127.0.0.1", "4420"}}};
  CardSpec name{"NAME", "nqn.name", "", {{"tcp", "localhost", "4420"}}};
  cards.set->apply({none, fc, name, target.spec()});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  EXPECT_TRUE(wait_for_card(*cards.set, "NONE", failed_with(CardFault::no_path, "no path is listed")));
  EXPECT_TRUE(wait_for_card(*cards.set, "FC", failed_with(CardFault::no_path, "\"fc\"")));
  EXPECT_TRUE(wait_for_card(*cards.set, "NAME", failed_with(CardFault::no_path, "\"localhost\"")));
}

TEST(CardLifecycle, RemovalFailsOnlyThatCardsRequests) {
  FakeCard silent({.hold_io = true});
  FakeCard other({.serial = "CARD1"});
  NvmeCards cards;
  cards.set->apply({silent.spec(), other.spec("CARD1")});
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD0", CardState::live));
  ASSERT_TRUE(wait_for_card(*cards.set, "CARD1", CardState::live));
  Request first(IoOp::exist, key(1));
  Request second(IoOp::store, key(2), pattern(50000, 1));
  ASSERT_TRUE(cards.submit(first, "CARD0", 0));
  ASSERT_TRUE(cards.submit(second, "CARD0", 1));
  cards.set->apply({other.spec("CARD1")});
  EXPECT_EQ(first.wait().status, IoStatus::disconnected);
  EXPECT_EQ(second.wait().status, IoStatus::disconnected);
  Request alive(IoOp::exist, key(1));
  EXPECT_EQ(cards.run(alive, "CARD1").status, IoStatus::not_found);
  EXPECT_EQ(cards.snapshot("CARD1").reconnects, 0U);
  EXPECT_EQ(cards.set->status().size(), 1U);
}

TEST(CardLifecycle, BringUpTimesOut) {
  transport::test::ScriptedTarget target([](transport::test::Peer& peer) {
    peer.handshake();
    while (peer.ok())
      peer.skip();
  });
  auto config = test_config();
  config.connect_timeout = milliseconds(100);
  NvmeCards cards(config);
  cards.set->apply({{"CARD0", "nqn.test", "", {{"tcp", target.host(), target.port()}}}});
  EXPECT_TRUE(wait_for_card(*cards.set, "CARD0", failed_with(CardFault::hung, "timed out after 100 ms")));
}

TEST(CardLifecycle, LogsOnlyStateChanges) {
  std::optional<CardSpec> stopped;
  {
    FakeCard target;
    stopped = target.spec();
  }
  auto events = std::make_shared<EventQueue>(1000);
  const auto before = set_event_sink(events);
  {
    NvmeCards cards;
    cards.set->apply({*stopped});
    EXPECT_TRUE(
        wait_for_card(*cards.set, "CARD0", [](const CardSnapshot& card) { return card.attempts >= 6; }));
    EXPECT_EQ(cards.snapshot().fault, CardFault::unreachable) << "the fault persists across attempts";
  }
  set_event_sink(before);
  std::vector<std::string> states;
  for (const Event& event : events->take()) {
    if (event.name == "card_state") states.push_back(std::get<std::string>(event.fields.at(1).value));
  }
  EXPECT_EQ(states, (std::vector<std::string>{"connecting", "backoff", "stopped"}));
}

TEST(CardLifecycle, StopsCleanlyWhileConnecting) {
  FakeCard target;
  WorkerThreads workers(2);
  for (int round = 0; round < 30; ++round) {
    const auto set = make_nvme_card_set(workers.reactors(), test_config());
    set->apply({target.spec()});
    EXPECT_TRUE(round % 3 != 0 || wait_for_card(*set, "CARD0", CardState::live));
    EXPECT_TRUE(set->stop(kTimeout));
    EXPECT_TRUE(set->status().empty());
  }
}

TEST(CardConfig, RejectsInvalidValues) {
  WorkerThreads workers(1);
  const auto with = [&](auto change) {
    auto config = test_config();
    change(config);
    return make_nvme_card_set(workers.reactors(), config);
  };
  EXPECT_THROW(with([](auto& config) { config.host_uuid = "x"; }), std::invalid_argument);
  EXPECT_THROW(with([](auto& config) { config.host_nqn = ""; }), std::invalid_argument);
  EXPECT_THROW(with([](auto& config) { config.queue_depth = 1024; }), std::invalid_argument);
  EXPECT_THROW(with([](auto& config) { config.backoff_first = milliseconds(0); }), std::invalid_argument);
  EXPECT_THROW(make_nvme_card_set({}, test_config()), std::invalid_argument);
}

}  // namespace
}  // namespace akv::card::test
