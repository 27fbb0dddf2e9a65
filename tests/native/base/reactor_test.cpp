#include <gtest/gtest.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <time.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <optional>
#include <thread>
#include <vector>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"

namespace akv {
namespace {

using std::chrono::milliseconds;

struct Readable final : FdHandler {
  explicit Readable(std::function<void()> work) : on_ready(std::move(work)) {}
  void on_events(std::uint32_t) noexcept override { on_ready(); }
  std::function<void()> on_ready;
};

UniqueFd signalled_fd() {
  return UniqueFd(::eventfd(1, EFD_NONBLOCK));
}

TEST(Reactor, RunsTimersInExpiryOrder) {
  Reactor reactor;
  std::vector<int> order;
  const TimePoint base = Clock::now();
  const TimerId late = reactor.call_at(base + milliseconds(3), [&] { order.push_back(3); });
  const TimerId early = reactor.call_at(base + milliseconds(1), [&] { order.push_back(1); });
  const TimerId cancelled = reactor.call_at(base + milliseconds(2), [&] { order.push_back(2); });
  EXPECT_NE(late, early);
  reactor.cancel(cancelled);
  while (order.size() < 2)
    reactor.run_once(milliseconds(100));
  EXPECT_EQ(order, (std::vector<int>{1, 3}));
}

TEST(Reactor, TimerAddedByTimerRunsNextIteration) {
  Reactor reactor;
  int runs = 0;
  std::function<void()> again = [&] {
    ++runs;
    [[maybe_unused]] const TimerId next = reactor.call_at(reactor.now(), again);
  };
  [[maybe_unused]] const TimerId first = reactor.call_at(reactor.now(), again);
  reactor.run_once(milliseconds(0));
  EXPECT_EQ(runs, 1);
}

TEST(Reactor, BusyTimeExcludesWaiting) {
  for (const PollMode mode : {PollMode::sleep, PollMode::adaptive, PollMode::poll}) {
    Reactor reactor;
    std::atomic<std::uint64_t> busy{0};
    reactor.set_poll_mode(mode);
    reactor.export_busy_time(busy);
    constexpr milliseconds work{20};
    constexpr milliseconds pause{40};
    TimePoint worked;
    TimePoint woken;
    const TimerId first = reactor.call_after(milliseconds(0), [&] {
      const TimePoint start = Clock::now();
      while (Clock::now() - start < work) {
      }
      worked = Clock::now();
      const TimerId second = reactor.call_at(worked + pause, [&] {
        woken = Clock::now();
        reactor.stop();
      });
      EXPECT_NE(second, 0U);
    });
    EXPECT_NE(first, 0U);
    const TimePoint begin = Clock::now();
    reactor.run();
    const std::chrono::nanoseconds counted(busy.load());
    EXPECT_GE(counted, work);
    // Allow half the pause for preemption before the wait starts.
    EXPECT_LE(counted, woken - begin - pause / 2) << "idle time must not be counted";
  }
}

TEST(Reactor, CancelledTimersNeverRun) {
  Reactor reactor;
  for (int i = 0; i < 100000; ++i)
    reactor.cancel(reactor.call_after(std::chrono::hours(1), [] { FAIL(); }));
  reactor.run_once(milliseconds(0));
}

TEST(Reactor, RemovedHandlerIsNotCalledForFetchedEvents) {
  Reactor reactor;
  const UniqueFd first = signalled_fd();
  const UniqueFd second = signalled_fd();
  int calls = 0;
  std::optional<Readable> left;
  std::optional<Readable> right;
  left.emplace([&] {
    ++calls;
    reactor.remove(first.get());
    reactor.remove(second.get());
  });
  right.emplace(left->on_ready);
  reactor.add(first.get(), EPOLLIN, *left);
  reactor.add(second.get(), EPOLLIN, *right);
  reactor.run_once(milliseconds(100));
  EXPECT_EQ(calls, 1);
}

TEST(Reactor, DeferredWorkRunsAfterTheEventAndMayDefer) {
  Reactor reactor;
  const UniqueFd fd = signalled_fd();
  std::vector<int> order;
  Readable handler([&] {
    reactor.defer([&] {
      order.push_back(2);
      reactor.defer([&] { order.push_back(3); });
    });
    order.push_back(1);
    reactor.remove(fd.get());
  });
  reactor.add(fd.get(), EPOLLIN, handler);
  reactor.run_once(milliseconds(100));
  EXPECT_EQ(order, (std::vector<int>{1, 2, 3}));
}

TEST(Reactor, DeferredTaskCoalescesAndCancelsOnDestruction) {
  Reactor reactor;
  int flushed = 0;
  DeferredTask flush(reactor, [&] { ++flushed; });
  auto cancelled = std::make_unique<DeferredTask>(reactor, [] { FAIL() << "ran after destruction"; });
  flush.request();
  cancelled->request();
  flush.request();
  cancelled.reset();
  reactor.run_once(milliseconds(0));
  EXPECT_EQ(flushed, 1);
  flush.request();
  reactor.run_once(milliseconds(0));
  EXPECT_EQ(flushed, 2);
}

TEST(Reactor, PostPreservesPerThreadOrder) {
  Reactor reactor;
  constexpr int kThreads = 4;
  constexpr int kEach = 2000;
  std::array<int, kThreads> seen{};
  std::vector<std::thread> threads;
  for (int thread = 0; thread < kThreads; ++thread) {
    threads.emplace_back([&, thread] {
      for (int i = 0; i < kEach; ++i) {
        EXPECT_TRUE(
            reactor.post([&seen, thread, i] { EXPECT_EQ(seen[static_cast<std::size_t>(thread)]++, i); }));
      }
    });
  }
  const auto done = [&] { return std::ranges::all_of(seen, [](int count) { return count == kEach; }); };
  while (!done())
    reactor.run_once(milliseconds(100));
  for (auto& thread : threads)
    thread.join();
}

TEST(Reactor, MailboxIsBounded) {
  Reactor reactor;
  int accepted = 0;
  while (reactor.post([] {}))
    ++accepted;
  EXPECT_EQ(accepted, 65536);
  reactor.run_once(milliseconds(0));
  EXPECT_TRUE(reactor.post([] {}));
}

TEST(Reactor, UnboundedPostQueuesBehindAFullMailbox) {
  Reactor reactor;
  int ran = 0;
  while (reactor.post([&] { ++ran; })) {
  }
  int ran_earlier = 0;
  reactor.post_unbounded([&] { ran_earlier = ran; });
  reactor.run_once(milliseconds(0));
  EXPECT_EQ(ran_earlier, 65536);
}

std::chrono::nanoseconds cpu_time_of_this_thread() {
  timespec time{};
  ::clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return std::chrono::seconds(time.tv_sec) + std::chrono::nanoseconds(time.tv_nsec);
}

class ReactorPollMode : public ::testing::TestWithParam<PollMode> {};

TEST_P(ReactorPollMode, SleepsWhenIdle) {
  Reactor reactor;
  reactor.set_poll_mode(GetParam());
  reactor.add_inflight(1);
  static_cast<void>(reactor.call_after(milliseconds(300), [&] { reactor.stop(); }));
  const auto before = cpu_time_of_this_thread();
  reactor.run();
  EXPECT_LT(cpu_time_of_this_thread() - before, milliseconds(100));
}

TEST_P(ReactorPollMode, SleepsAfterBurst) {
  Reactor reactor;
  reactor.set_poll_mode(GetParam());
  std::atomic<int> served{0};
  std::thread requester([&] {
    for (int i = 0; i < 200; ++i) {
      EXPECT_TRUE(reactor.post([&] { ++served; }));
      while (served.load() == i)
        std::this_thread::yield();
    }
  });
  while (served.load() < 200)
    reactor.run_once(milliseconds(100));
  requester.join();
  static_cast<void>(reactor.call_after(milliseconds(300), [&] { reactor.stop(); }));
  const auto before = cpu_time_of_this_thread();
  reactor.run();
  EXPECT_LT(cpu_time_of_this_thread() - before, milliseconds(100));
}

TEST_P(ReactorPollMode, RunsTimersAndPosts) {
  Reactor reactor;
  reactor.set_poll_mode(GetParam());
  reactor.add_inflight(1);
  int posted = 0;
  for (int i = 0; i < 10; ++i) {
    std::thread poster([&] { EXPECT_TRUE(reactor.post([&] { ++posted; })); });
    while (posted == i)
      reactor.run_once(milliseconds(100));
    poster.join();
  }
  bool fired = false;
  static_cast<void>(reactor.call_after(milliseconds(2), [&] { fired = true; }));
  while (!fired)
    reactor.run_once(milliseconds(100));
}

INSTANTIATE_TEST_SUITE_P(All, ReactorPollMode,
                         ::testing::Values(PollMode::sleep, PollMode::adaptive, PollMode::poll));

using std::chrono::microseconds;

TEST(AdaptivePoller, DefaultNeverPolls) {
  AdaptivePoller poller;
  poller.record_sleep(microseconds(5));
  EXPECT_EQ(poller.window(), microseconds(0));
}

TEST(AdaptivePoller, ShortSleepsGrowWindow) {
  AdaptivePoller poller(PollMode::adaptive);
  EXPECT_EQ(poller.window(), microseconds(0));
  poller.record_sleep(microseconds(30));
  EXPECT_EQ(poller.window(), AdaptivePoller::kInitialWindow);
  for (int i = 0; i < 10; ++i)
    poller.record_sleep(microseconds(90));
  EXPECT_EQ(poller.window(), AdaptivePoller::kMaxWindow);
}

TEST(AdaptivePoller, LongSleepResetsWindow) {
  AdaptivePoller poller(PollMode::adaptive);
  poller.record_sleep(microseconds(30));
  poller.record_sleep(AdaptivePoller::kMaxWindow + microseconds(1));
  EXPECT_EQ(poller.window(), microseconds(0));
}

TEST(AdaptivePoller, RespectsIdleWindowLimit) {
  AdaptivePoller poller(PollMode::adaptive, AdaptivePoller::kMaxIdleWindow);
  for (int i = 0; i < 10; ++i)
    poller.record_sleep(microseconds(90));
  EXPECT_EQ(poller.window(), AdaptivePoller::kMaxIdleWindow);
  poller.record_sleep(AdaptivePoller::kMaxIdleWindow + microseconds(1));
  EXPECT_EQ(poller.window(), microseconds(0));
}

TEST(AdaptivePoller, PreemptionResetsWindow) {
  AdaptivePoller poller(PollMode::adaptive);
  poller.record_sleep(microseconds(30));
  EXPECT_FALSE(poller.detect_preemption(microseconds(2)));
  EXPECT_TRUE(poller.detect_preemption(AdaptivePoller::kPreemptionGap));
  EXPECT_EQ(poller.window(), microseconds(0));
}

TEST(AdaptivePoller, PollModeKeepsMaximumWindow) {
  AdaptivePoller poller(PollMode::poll);
  poller.record_sleep(microseconds(10'000));
  EXPECT_FALSE(poller.detect_preemption(microseconds(1000)));
  EXPECT_EQ(poller.window(), AdaptivePoller::kMaxWindow);
  EXPECT_EQ(poller.window(false), microseconds(0)) << "no polling after a timeout";
}

TEST(Reactor, StopFromAnotherThreadEndsRun) {
  Reactor reactor;
  std::thread stopper([&] { reactor.stop(); });
  reactor.run();
  stopper.join();
}

}  // namespace
}  // namespace akv
