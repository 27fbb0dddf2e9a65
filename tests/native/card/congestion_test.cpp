// Windows, progress and saturation, in virtual time.
#include <gtest/gtest.h>

#include <deque>
#include <map>

#include "card/card_health.hpp"
#include "card/link_monitor.hpp"

namespace akv::card::test {
namespace {

using namespace std::chrono_literals;

struct SimulatedRead final : IoRequest {
  void completed(const IoResult&) noexcept override {}
  void released() noexcept override {}
};

// Gateways that read as much as their windows allow, through one first-in, first-out link.
struct SharedLink {
  struct Reader {
    LinkMonitor monitor{100ms, 5s};
    std::deque<Tracker> reads;
    double bytes{0};
  };
  using Events = std::multimap<TimePoint, std::pair<Reader*, Tracker>>;

  void send(Reader& reader, IoRequest& request, std::uint32_t bytes) {
    const auto tracker = [&] {
      return Tracker{.request = &request, .deadline = {}, .sent_at = now, .bytes = bytes, .sent = true};
    };
    reader.monitor.on_accepted(tracker(), now);
    if (bytes != 0) reader.reads.push_back(tracker());
    in_drive.emplace(now + (bytes != 0 ? drive_latency : 0ms), std::pair(&reader, tracker()));
  }
  void deliver() {
    for (; !in_drive.empty() && in_drive.begin()->first <= now; in_drive.erase(in_drive.begin())) {
      auto& event = in_drive.begin()->second;
      free_at = std::max(free_at, now) + 1ns * static_cast<std::int64_t>(1e9 * event.second.bytes / rate);
      on_link.emplace(free_at, std::move(event));
    }
    for (; !on_link.empty() && on_link.begin()->first <= now; on_link.erase(on_link.begin())) {
      const auto& [reader, tracker] = on_link.begin()->second;
      reader->monitor.on_answered(tracker, tracker.bytes, now);
      reader->monitor.on_removed(tracker, now);
      tracker.request->released();
      reader->bytes += tracker.bytes;
      if (tracker.bytes != 0) reader->reads.pop_front();
    }
  }
  void run_for_a_second() {
    longest_queue = {};
    for (Reader& reader : readers)
      reader.bytes = 0;
    for (const TimePoint end = now + 1s; now < end; now += 1ms) {
      deliver();
      for (Reader& reader : readers) {
        while (reader.monitor.has_capacity(IoOp::retrieve) && reader.reads.size() < 480)
          send(reader, read, 16U << 10U);
        if (reader.monitor.wants_ping(reader.reads.front(), now)) send(reader, reader.monitor, 0);
      }
      longest_queue = std::max(longest_queue, free_at - now);
    }
  }

  double rate{0};  // bytes/s
  std::chrono::milliseconds drive_latency{0};
  std::deque<Reader> readers{1};
  SimulatedRead read;
  Events in_drive;
  Events on_link;
  TimePoint now{1h};
  TimePoint free_at;
  std::chrono::nanoseconds longest_queue{0};
};

TEST(CardCongestion, GatewaysShareAFullLinkWithAShortQueue) {
  for (const double rate : {10e6, 100e6}) {
    SharedLink link;
    link.rate = rate;
    for (const unsigned gateways : {1U, 8U, 1U}) {
      SCOPED_TRACE(std::to_string(gateways) + " gateways at " + std::to_string(rate));
      for (SharedLink::Events* events : {&link.in_drive, &link.on_link})
        std::erase_if(*events,
                      [&](const auto& event) { return event.second.first != &link.readers.front(); });
      link.readers.resize(gateways);
      for (int second = 0; second < 4; ++second)
        link.run_for_a_second();
      EXPECT_LT(link.longest_queue, 25ms);
      for (const auto& reader : link.readers)
        EXPECT_GT(reader.bytes, (gateways == 1 ? 0.95 : 0.5) * rate / gateways);
    }
  }
}

TEST(CardCongestion, DriveLatencyDoesNotCloseTheWindow) {
  SharedLink link;
  link.rate = 1e9;
  link.drive_latency = 50ms;
  link.run_for_a_second();
  EXPECT_EQ(link.readers.front().reads.size(), 480U);
}

TEST(CardCongestion, DelayIsTheCardsOwnOnlyWhileTheLinkIsClear) {
  CardLatency latency;
  const TimePoint start{1h};
  latency.on_ping(30ms, true, start - 1s, start);
  EXPECT_EQ(latency.get(), 0ms) << "other gateways may have filled the link since";
  latency.on_ping(35ms, true, start + 1s, start + 2s);
  EXPECT_EQ(latency.get(), 30ms);
  latency.on_ping(40ms, false, start + 3s, start + 4s);
  EXPECT_EQ(latency.get(), 30ms);
  latency.on_ping(40ms, false, {}, start + 6s);
  EXPECT_EQ(latency.get(), 0ms);
}

struct CardProgress : ::testing::Test {
  // Returns the time after which an unanswered command reaches `limit`.
  static std::chrono::nanoseconds time_until(TimePoint Tracker::* limit, IoOp op,
                                             std::uint64_t bytes_per_second,
                                             std::chrono::milliseconds round_trip = {}) {
    LinkMonitor monitor(100ms, 5s);
    RequestTable requests(1);
    SimulatedRead request;
    request.op = op;
    TimePoint now{1h};
    Tracker& tracker = requests[requests.accept(request, now + 5s, 0)];
    requests.mark_sent(now);
    tracker.overdue_at = now + 100ms;
    for (LinkStats stats{.round_trip = round_trip}; now < tracker.*limit;) {
      now += 10ms;
      stats.bytes += bytes_per_second / 100;
      monitor.excuse_waits(requests, stats, 10ms, now);
    }
    return now - tracker.sent_at;
  }
};

TEST_F(CardProgress, BusyLinkPostponesATimeoutUpToALimit) {
  EXPECT_EQ(time_until(&Tracker::deadline, IoOp::exist, 3'000'000), 30s);
}

TEST_F(CardProgress, SilenceATrickleAndAHungDriveDoNot) {
  EXPECT_EQ(time_until(&Tracker::deadline, IoOp::exist, 0), 5s);
  EXPECT_EQ(time_until(&Tracker::deadline, IoOp::exist, 10'000), 5s);
  EXPECT_EQ(time_until(&Tracker::deadline, IoOp::retrieve, 3'000'000), 5s);
}

TEST_F(CardProgress, QueueOfOtherGatewaysIsNotSlowness) {
  EXPECT_GT(time_until(&Tracker::overdue_at, IoOp::exist, 0, 300ms), 500ms);
  EXPECT_EQ(time_until(&Tracker::overdue_at, IoOp::exist, 0, 40ms), 100ms) << "a delayed acknowledgement";
}

TEST_F(CardProgress, AnsweringOnlySomeLookupsIsNone) {
  CardHealth health("CARD0", {});
  const TimePoint now{1h};
  health.on_lookup_progress({}, now);
  EXPECT_TRUE(health.slowness(now + 50ms).progressing);
  EXPECT_FALSE(health.slowness(now + 100ms).progressing);
  health.on_overdue(CommandKind::lookup, now);
  health.on_lookup_progress({}, now + 5ms);
  EXPECT_FALSE(health.slowness(now + 5ms).progressing);
}

TEST(CardSlowness, ExcusedStoresDoNotAddUp) {
  CardHealth health("CARD0", {});
  TimePoint now{1h};
  for (int stall = 0; stall < 3; ++stall) {
    for (std::uint32_t sample = 1; sample < SlownessDetector::kSamples; ++sample)
      health.on_overdue(CommandKind::write, now += SlownessDetector::kSampleInterval);
    EXPECT_FALSE(health.is_slow());
    health.excuse_overdue(CommandKind::write);
  }
}

TEST(CardSaturation, NeedsLastingQueuesAndClearsWithoutTraffic) {
  SaturationDetector detector;
  TimePoint now{1h};
  const auto queue_each_second = [&](std::chrono::milliseconds queued, int seconds) {
    for (int second = 0; second < seconds; ++second) {
      now += 1s;
      detector.on_queued(now - queued, now);
      detector.on_queued(now - queued, now);
    }
    return detector.is_saturated(now);
  };
  EXPECT_FALSE(queue_each_second(400ms, 100));
  EXPECT_FALSE(queue_each_second(900ms, 5));
  EXPECT_TRUE(queue_each_second(900ms, 100));
  EXPECT_TRUE(queue_each_second(100ms, 2));
  EXPECT_FALSE(detector.is_saturated(now + SaturationDetector::kPeriod));
  EXPECT_FALSE(queue_each_second(100ms, 15));
}

}  // namespace
}  // namespace akv::card::test
