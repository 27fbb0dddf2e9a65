// The circuit breaker, the slowness detector and the probe, without I/O.
#include "card/circuit_breaker.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstring>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "card/io_probe.hpp"
#include "nvme/status.hpp"

namespace akv::card::test {
namespace {

using namespace std::chrono_literals;

struct CardBreaker : ::testing::Test {
  // Waits for the next probe, runs it and returns the wait.
  Clock::duration probe(bool passed) {
    const TimePoint due = breaker.probe_due().value_or(now);
    EXPECT_FALSE(breaker.begin_probe(due - 1ms));
    EXPECT_TRUE(breaker.begin_probe(due));
    EXPECT_FALSE(breaker.begin_probe(due)) << "another worker's timer";
    breaker.end_probe(passed, due);
    return due - std::exchange(now, due);
  }

  TimePoint now = TimePoint{} + 1h;
  CircuitBreaker breaker{3, Backoff(1s, 8s, [] { return 1.0; })};
};

TEST_F(CardBreaker, OnlyAnAnswerOfTheSameKindEndsARowOfTransferTimeouts) {
  EXPECT_FALSE(breaker.on_timeout(CommandKind::read));
  EXPECT_FALSE(breaker.on_timeout(CommandKind::read));
  breaker.on_success(CommandKind::read);
  EXPECT_EQ(breaker.strikes(), 0U);
  for (int strike = 1; strike <= 3; ++strike) {
    EXPECT_EQ(breaker.on_timeout(CommandKind::read), strike == 3);
    breaker.on_success(CommandKind::lookup);
    breaker.on_success(CommandKind::write);
  }
}

TEST_F(CardBreaker, ErrorRateDecides) {
  const auto reaches_limit = [this](int successes_between_errors) {
    CircuitBreaker fresh = breaker;
    for (int error = 0; error < 100; ++error) {
      if (fresh.on_error(CommandKind::write)) return true;
      for (int i = 0; i < successes_between_errors; ++i)
        fresh.on_success(CommandKind::write);
      for (int i = 0; i < 1000; ++i)
        fresh.on_success(CommandKind::lookup);
    }
    return false;
  };
  EXPECT_TRUE(reaches_limit(0));
  EXPECT_TRUE(reaches_limit(50));
  EXPECT_FALSE(reaches_limit(100));
}

TEST_F(CardBreaker, BackoffGrowsUntilTheCardIsStable) {
  breaker.open(CardFault::hung, now);
  EXPECT_EQ(probe(true), 1s);
  EXPECT_FALSE(breaker.is_open());
  breaker.open(CardFault::hung, now += 10s);
  EXPECT_EQ(probe(true), 2s);
  breaker.open(CardFault::hung, now += 10s);
  EXPECT_EQ(probe(true), 4s);
  breaker.open(CardFault::hung, now += CircuitBreaker::kStableTime);
  EXPECT_EQ(probe(true), 1s);
}

TEST_F(CardBreaker, LongOutageDoesNotDelayTheReturn) {
  breaker.open(CardFault::hung, now);
  for (const TimePoint end = now + 5min; now < end;)
    probe(false);
  EXPECT_TRUE(breaker.is_open());
  EXPECT_EQ(probe(true), CircuitBreaker::kProbeInterval);
  breaker.open(CardFault::hung, now);
  EXPECT_EQ(probe(true), 2s) << "failed probes must not raise the backoff";
}

TEST_F(CardBreaker, SkippedBackoffStillNeedsAProbe) {
  breaker.open(CardFault::command_errors, now);
  breaker.skip_backoff(now);
  EXPECT_TRUE(breaker.is_open());
  ASSERT_TRUE(breaker.begin_probe(now));
  breaker.skip_backoff(now);
  breaker.end_probe(false, now);
  EXPECT_EQ(probe(false), 0s) << "the request that came during a probe";
  EXPECT_EQ(probe(true), CircuitBreaker::kProbeInterval);
}

TEST_F(CardBreaker, DamagedValuesOnlyLeadToSpacedProbes) {
  for (const auto wait : {0s, CircuitBreaker::kProbeInterval}) {
    for (int i = 0; i < 1000; ++i)
      breaker.on_suspect(now);
    EXPECT_FALSE(breaker.is_open());
    EXPECT_EQ(probe(true), wait);
  }
}

TEST_F(CardBreaker, ProbeFromBeforeTheFaultDoesNotReadmit) {
  breaker.request_probe(now);
  ASSERT_TRUE(breaker.begin_probe(now));
  breaker.open(CardFault::hung, now);
  EXPECT_FALSE(breaker.end_probe(true, now));
  EXPECT_EQ(probe(true), 1s);
}

TEST_F(CardBreaker, FullProbesAreRareInServiceAndRequiredForReadmission) {
  int full = 0;
  for (const TimePoint end = now + 5min; now < end; now += 1s) {
    breaker.on_damage(now);
    if (breaker.begin_probe(now) == ProbeKind::full) ++full;
    breaker.end_probe(true, now);
  }
  EXPECT_EQ(full, 10);
  breaker.open(CardFault::hung, now);
  for (int attempt = 0; attempt < 3; ++attempt) {
    EXPECT_EQ(breaker.begin_probe(now += 8s), ProbeKind::full);
    breaker.end_probe(false, now);
  }
}

TEST(CardDamage, OnlyALastingMajorityOfLostValuesIsAFailure) {
  DamageDetector detector;
  TimePoint now{};
  const auto fails = [&](int damaged_in_ten, std::chrono::seconds duration) {
    bool failed = false;
    int read = 0;
    for (const TimePoint end = now + duration; now < end; now += 1ms)
      failed |= detector.on_read(read++ % 10 < damaged_in_ten, now);
    return failed;
  };
  EXPECT_FALSE(fails(10, 15s));
  EXPECT_FALSE(fails(4, 60s));
  EXPECT_TRUE(fails(6, 25s));
  EXPECT_TRUE(fails(6, 2s)) << "after a readmission";
  fails(0, 3s);
  EXPECT_TRUE(detector.is_clean());
}

TEST(CardValueSize, FollowsTheLargestRecentValue) {
  RecentValueSize size;
  TimePoint now{};
  for (int second = 0; second < 200; ++second) {
    size.record(1'000'000, now);
    size.record(100, now += 1s);
    ASSERT_EQ(size.get(), 1'000'000U);
  }
  size.record(100, now + RecentValueSize::kRetention);
  EXPECT_EQ(size.get(), 100U);
}

TEST(CardSlowness, NeedsASecondWithoutATimelyAnswer) {
  SlownessDetector detector;
  TimePoint now = TimePoint{} + 1h;
  const auto overdue_for = [&](std::chrono::milliseconds duration) {
    for (const TimePoint end = now + duration; now < end; now += 10ms)
      detector.on_overdue(CommandKind::read, now);
  };
  for (int round = 0; round < 5; ++round) {
    overdue_for(800ms);
    EXPECT_FALSE(detector.is_slow());
    detector.on_timely(CommandKind::read);
  }
  overdue_for(1100ms);
  detector.on_timely(CommandKind::lookup);
  EXPECT_TRUE(detector.is_slow());
  EXPECT_FALSE(detector.is_slow(CommandKind::lookup));
  detector.on_timely(CommandKind::read);
  EXPECT_FALSE(detector.is_slow());
}

// A card that has one value of another writer, and answers the commands in `failures` with those statuses.
struct CardProbe : ::testing::Test {
  ProbeResult run(std::map<IoOp, IoStatus> failures = {}) {
    std::optional<ProbeResult> result;
    std::deque<IoRequest*> queue;
    const auto submit = [&](IoRequest& request) {
      if (queue.size() == target.free_commands) return false;
      queue.push_back(&request);
      return true;
    };
    IoProbe probe(submit, [&](const ProbeResult& done) { result = done; });
    probe.start(kind, target);
    while (!queue.empty()) {
      EXPECT_FALSE(result.has_value());
      IoRequest* const request = queue.front();
      queue.pop_front();
      if (failures.contains(request->op)) {
        request->completed({.status = failures[request->op], .nvme_status = error_status});
      } else if (request->op == IoOp::store && store_fails(request->bytes(), queue.size())) {
        request->completed({.status = IoStatus::error, .nvme_status = error_status});
      } else {
        request->completed(perform(*request));
      }
      request->released();
    }
    EXPECT_TRUE(result.has_value());
    return result.value_or(ProbeResult{});
  }
  IoResult perform(const IoRequest& request) {
    auto* const buffer = request.data.empty() ? nullptr : static_cast<std::byte*>(request.data[0].iov_base);
    if (request.op == IoOp::store) values[request.key].assign(buffer, buffer + request.bytes());
    if (request.op == IoOp::remove) values.erase(request.key);
    if (request.op == IoOp::list) std::memcpy(request.data[0].iov_base, "\1\0\0\0\1\0\7", 7);
    if (request.op != IoOp::retrieve) return {.status = IoStatus::ok};
    std::vector<std::byte> value = values.at(request.key);
    if (corrupts) value.back() ^= std::byte{1};
    std::ranges::copy(value, buffer);
    return {.status = IoStatus::ok, .value_size = static_cast<std::uint32_t>(value.size())};
  }

  std::map<CardKey, std::vector<std::byte>> values{{CardKey{std::byte{7}}, std::vector<std::byte>(10)}};
  bool corrupts{false};
  nvme::Status error_status{nvme::kInternalError};
  // Gets the value's size and the number of other commands in flight.
  std::function<bool(std::uint64_t, std::size_t)> store_fails = [](auto, auto) { return false; };
  ProbeKind kind{ProbeKind::full};
  ProbeTarget target{.traffic_value_bytes = 1U << 20U, .max_value_bytes = 8U << 20U, .free_commands = 512};
};

TEST_F(CardProbe, FindsEachFaultAndLeavesNoValue) {
  EXPECT_TRUE(run().passed);
  for (const IoOp op : {IoOp::store, IoOp::exist, IoOp::retrieve}) {
    EXPECT_EQ(run({{op, IoStatus::error}}).fault, CardFault::command_errors);
  }
  const ProbeResult evicted = run({{IoOp::retrieve, IoStatus::not_found}});
  EXPECT_FALSE(evicted.passed);
  EXPECT_EQ(evicted.fault, CardFault::none);
  corrupts = true;
  EXPECT_EQ(run().fault, CardFault::corrupt_values);
  EXPECT_EQ(values.size(), 1U);
}

TEST_F(CardProbe, FindsFaultsThatSpareOneSmallValue) {
  store_fails = [this](auto bytes, auto) { return bytes >= target.traffic_value_bytes; };
  EXPECT_EQ(run().fault, CardFault::command_errors);
  store_fails = [](auto, auto others) { return others != 0; };
  EXPECT_EQ(run().fault, CardFault::command_errors);
  store_fails = [stores = 0](auto, auto) mutable { return ++stores % 10 == 0; };
  EXPECT_EQ(run().fault, CardFault::command_errors);
  EXPECT_EQ(values.size(), 1U);
}

TEST_F(CardProbe, WritesLittleMoreThanOneBlock) {
  std::uint64_t written = 0;
  store_fails = [&](auto bytes, auto) {
    written += bytes;
    return false;
  };
  EXPECT_TRUE(run().passed);
  EXPECT_LE(std::exchange(written, 0), target.traffic_value_bytes + (256U << 10U));
  kind = ProbeKind::light;
  EXPECT_TRUE(run().passed);
  EXPECT_EQ(written, 4096U);
}

TEST_F(CardProbe, FitsTheLimitsOfTheCard) {
  target.max_value_bytes = 4099;
  store_fails = [this](auto bytes, auto) { return bytes > target.max_value_bytes; };
  for (target.free_commands = 0; target.free_commands < 10; ++target.free_commands)
    EXPECT_EQ(run().passed, target.free_commands != 0);
}

TEST_F(CardProbe, OnlyTheLossOfItsOwnValueIsAFault) {
  error_status = nvme::kKvUnrecoveredError;
  EXPECT_EQ(run({{IoOp::retrieve, IoStatus::error}}).fault, CardFault::corrupt_values);
  EXPECT_EQ(run({{IoOp::store, IoStatus::no_space}, {IoOp::retrieve, IoStatus::error}}).fault,
            CardFault::none);
}

TEST_F(CardProbe, FullCardPassesByReadingAnotherValue) {
  EXPECT_TRUE(run({{IoOp::store, IoStatus::no_space}}).passed);
  EXPECT_FALSE(run({{IoOp::store, IoStatus::no_space}, {IoOp::retrieve, IoStatus::error}}).passed);
  EXPECT_EQ(values.size(), 1U);
}

}  // namespace
}  // namespace akv::card::test
