// State machines that keep the queue on a card's link short, and distinguish a busy link from a slow card.
// They perform no I/O.
#pragma once

#include <chrono>
#include <cstdint>

#include "base/clock.hpp"
#include "base/socket_options.hpp"

namespace akv::card {

// Limits the bytes that one queue may have in flight in one direction.
//
// As in Swift (Kumar et al., 2020), the limit adapts to a delay that all users of the link observe. The delay
// is measured with a ping: an Exist command, which waits for the link but not for the drive. A drive with a
// long latency therefore does not shrink the window, and keeps the parallelism that it needs.
class CongestionWindow {
 public:
  // `target` is the delay to aim for.
  explicit CongestionWindow(std::chrono::nanoseconds target) noexcept;

  // Returns true if another command may be sent. An empty window always admits a command, whatever its size.
  [[nodiscard]] bool is_open() const noexcept { return static_cast<double>(inflight_) < limit_; }
  // True if no command is in flight, or only one that is too small to delay a ping on a working link.
  [[nodiscard]] bool is_minimal() const noexcept;

  void on_sent(std::uint32_t bytes, TimePoint now) noexcept;
  // Here and in on_ping_answered(), `delay` is the command's latency minus the round trip of the idle link.
  void on_finished(std::uint32_t bytes, std::chrono::nanoseconds delay, TimePoint now) noexcept;
  void on_ping_sent() noexcept { ahead_of_ping_ = inflight_; }
  void on_ping_answered(std::chrono::nanoseconds delay) noexcept;

 private:
  std::chrono::duration<double> target_;
  double limit_;
  std::uint64_t inflight_{0};
  std::uint64_t peak_{0};  // highest inflight_ since the last ping
  std::uint64_t ahead_of_ping_{0};
  std::uint32_t commands_{0};
  TimePoint finished_at_{};
};

// Estimates the part of a ping's delay that arises inside the card, and that a smaller congestion window
// cannot remove. Delay is attributed to the card if pings stay late although almost no data is in flight,
// while a Keep Alive on the same link is answered promptly.
class CardLatency {
 public:
  [[nodiscard]] std::chrono::nanoseconds get() const noexcept { return latency_; }
  // Records a ping's delay. `minimal_windows` is true if CongestionWindow::is_minimal() holds in both
  // directions. `link_clear_at` is the send time of the last answered Keep Alive, or TimePoint{} if that Keep
  // Alive was delayed.
  void on_ping(std::chrono::nanoseconds delay, bool minimal_windows, TimePoint link_clear_at,
               TimePoint now) noexcept;

 private:
  std::chrono::nanoseconds latency_{0};
  std::chrono::nanoseconds shortest_{0};  // shortest ping delay since minimal_since_
  TimePoint minimal_since_{TimePoint::max()};
};

// Determines from a link's statistics whether commands are waiting for the link and not for the card.
class LinkProgress {
 public:
  // After the link was last seen to move data, it counts as moving for `patience` plus the network's queueing
  // delay.
  explicit LinkProgress(std::chrono::nanoseconds patience) noexcept : patience_(patience) {}

  void observe(const LinkStats& stats, TimePoint now) noexcept;
  // Returns true if the link accounts for the wait of a command sent at `sent_at`: either data keeps moving,
  // or the network's queueing delay is too long for the answer to have arrived.
  [[nodiscard]] bool explains_wait(TimePoint sent_at, TimePoint now) const noexcept {
    return now < moving_until_ || now < sent_at + network_wait_;
  }

 private:
  std::chrono::nanoseconds patience_;
  std::chrono::nanoseconds network_wait_{0};
  std::uint64_t bytes_{0};
  TimePoint moving_until_{};
};

// Detects a card for which transfers queue most of the time. `excess_` grows with the time during which
// transfers are queueing, and shrinks with all other time. The card becomes saturated when `excess_` reaches
// its maximum, kPeriod, and stays saturated until `excess_` falls to zero.
class SaturationDetector {
 public:
  static constexpr std::chrono::seconds kPeriod{10};

  // Records that a transfer was queueing from `since` to `now`. Overlapping intervals count once.
  void on_queued(TimePoint since, TimePoint now) noexcept;
  [[nodiscard]] bool is_saturated(TimePoint now) const noexcept {
    return saturated_ && now - counted_until_ < excess_;
  }

 private:
  TimePoint counted_until_{};
  std::chrono::nanoseconds excess_{0};
  bool saturated_{false};
};

}  // namespace akv::card
