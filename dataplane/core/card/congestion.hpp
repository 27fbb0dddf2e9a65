// Keeps the queue on a card's link short, and tells a busy link from a slow card. State machines without I/O.
#pragma once

#include <chrono>
#include <cstdint>

#include "base/clock.hpp"
#include "base/socket_options.hpp"

namespace akv::card {

// The bytes that one queue may have in flight in one direction. As in Swift (Kumar et al., 2020), it follows
// a delay that all users of the link see. That is the delay of a ping, an Exist command, which waits for the
// link but not for the drive. A drive with a long latency thus keeps the parallelism that it needs.
class CongestionWindow {
 public:
  // `target` is the delay to aim for.
  explicit CongestionWindow(std::chrono::nanoseconds target) noexcept;

  // True if another command may be sent. One always may.
  [[nodiscard]] bool is_open() const noexcept { return static_cast<double>(inflight_) < limit_; }
  // True if at most one command is in flight, and is too small to delay a ping on a working link.
  [[nodiscard]] bool is_minimal() const noexcept;

  void on_sent(std::uint32_t bytes, TimePoint now) noexcept;
  // Each `delay` excludes the round trip of the idle link.
  void on_finished(std::uint32_t bytes, std::chrono::nanoseconds delay, TimePoint now) noexcept;
  void on_ping_sent() noexcept { ahead_of_ping_ = inflight_; }
  void on_ping_answered(std::chrono::nanoseconds delay) noexcept;

 private:
  std::chrono::duration<double> target_;
  double limit_;
  std::uint64_t inflight_{0};
  std::uint64_t peak_{0};  // since the last ping
  std::uint64_t ahead_of_ping_{0};
  std::uint32_t commands_{0};
  TimePoint finished_at_{};
};

// The part of a ping's delay that is the card's own, and that no window can remove. It shows when pings stay
// late with minimal windows, although a Keep Alive, which takes the same link, is prompt.
class CardLatency {
 public:
  [[nodiscard]] std::chrono::nanoseconds get() const noexcept { return latency_; }
  // `link_clear_at` is the time of the last Keep Alive, or the epoch if that was delayed.
  void on_ping(std::chrono::nanoseconds delay, bool minimal_windows, TimePoint link_clear_at,
               TimePoint now) noexcept;

 private:
  std::chrono::nanoseconds latency_{0};
  std::chrono::nanoseconds shortest_{0};  // since minimal_since_
  TimePoint minimal_since_{TimePoint::max()};
};

// Evidence that commands wait for the link and not for the card.
class LinkProgress {
 public:
  // A link that moves data is expected to move more within `patience`.
  explicit LinkProgress(std::chrono::nanoseconds patience) noexcept : patience_(patience) {}

  void observe(const LinkStats& stats, TimePoint now) noexcept;
  // True if data keeps moving, or if the network's queues have not yet let the command's answer return.
  [[nodiscard]] bool explains_wait(TimePoint sent_at, TimePoint now) const noexcept {
    return now < moving_until_ || now < sent_at + network_wait_;
  }

 private:
  std::chrono::nanoseconds patience_;
  std::chrono::nanoseconds network_wait_{0};
  std::uint64_t bytes_{0};
  TimePoint moving_until_{};
};

// A card is saturated once the time during which transfers queued for it exceeds the other time by kPeriod.
// That ends once the opposite holds.
class SaturationDetector {
 public:
  static constexpr std::chrono::seconds kPeriod{10};

  // Counts the time from `since` to `now`. Overlapping intervals count once.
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
