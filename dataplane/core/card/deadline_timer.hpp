// One timer for the deadlines of all of an I/O queue's requests.
#pragma once

#include <algorithm>
#include <functional>
#include <utility>

#include "base/reactor.hpp"
#include "card/request_table.hpp"

namespace akv::card {

class DeadlineTimer {
 public:
  // The timer calls `expire`, which must handle any deadlines that have passed and then call arm().
  DeadlineTimer(Reactor& reactor, RequestTable& trackers, std::chrono::milliseconds io_timeout,
                std::function<void()> expire)
      : reactor_(reactor), trackers_(trackers), grace_(io_timeout / 4), expire_(std::move(expire)) {}

  // Arms the timer for the earliest deadline, unless the timer is set to fire sooner.
  void arm() noexcept {
    const TimePoint due = std::max(earliest_deadline(), grace_until_);
    if (due == TimePoint::max() || (timer_ != 0 && timer_due_ <= due)) return;
    reactor_.cancel(timer_);
    timer_due_ = due;
    timer_ = reactor_.call_at(due, [this] { on_timer(); });
  }
  void on_answered() noexcept { in_grace_ = false; }
  void stop() noexcept {
    reactor_.cancel(std::exchange(timer_, 0));
    in_grace_ = false;
  }

 private:
  // A timer that fires this late means that the worker thread was stalled.
  static constexpr std::chrono::milliseconds kStallThreshold{10};

  [[nodiscard]] TimePoint earliest_deadline() noexcept {
    TimePoint due = TimePoint::max();
    for (const std::uint32_t head : {trackers_.pending.head, trackers_.quarantined.head}) {
      if (head != kNoIndex) due = std::min(due, trackers_[head].deadline);
    }
    return due;
  }

  // Calls expire_, unless the timer fired late because this worker was stalled. Completions may then be
  // unread in the socket, so timeouts are postponed by a grace period. Two grace periods in a row are granted
  // only if a command has completed in between.
  void on_timer() noexcept {
    timer_ = 0;
    const TimePoint now = reactor_.now();
    const bool late = now - timer_due_ >= kStallThreshold && earliest_deadline() <= now;
    in_grace_ = late && !in_grace_;
    if (!in_grace_) return expire_();
    grace_until_ = now + grace_;
    arm();
  }

  Reactor& reactor_;
  RequestTable& trackers_;
  const std::chrono::milliseconds grace_;
  std::function<void()> expire_;
  TimerId timer_{0};
  TimePoint timer_due_{};
  TimePoint grace_until_{};  // no request times out before this time
  bool in_grace_{false};     // a stall grace period was granted and nothing has completed since
};

}  // namespace akv::card
