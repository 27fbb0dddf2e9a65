// Applies the rules of congestion.hpp to the commands of one I/O queue.
#pragma once

#include <chrono>
#include <cstdint>

#include "card/congestion.hpp"
#include "card/request_table.hpp"

namespace akv::card {

// Measures the link's delay with a ping, which is an Exist command. The monitor is itself the ping's
// IoRequest, which the queue sends like any other request. The monitor performs no I/O and has no timer.
class LinkMonitor final : public IoRequest {
 public:
  // NvmeCardConfig documents both arguments.
  LinkMonitor(std::chrono::nanoseconds slow_threshold, std::chrono::nanoseconds io_timeout) noexcept;

  // The delay that the congestion windows aim for. While commands are pending, call excuse_waits() at least
  // once in each such interval.
  [[nodiscard]] std::chrono::nanoseconds target() const noexcept { return target_; }
  // The link's queueing delay, as measured by the last ping. A later transfer with a shorter delay lowers the
  // result.
  [[nodiscard]] std::chrono::nanoseconds delay() const noexcept { return delay_; }
  [[nodiscard]] bool has_capacity(IoOp transfer) const noexcept {
    return (transfer == IoOp::store ? writes_ : reads_).is_open();
  }
  // Returns true if the queue should send the ping now. `oldest` is the queue's oldest pending command.
  [[nodiscard]] bool wants_ping(const Tracker& oldest, TimePoint now) const noexcept;

  // Records the admin queue's measurements of the link: NvmePath::round_trip and NvmePath::link_clear_at.
  void set_link(std::chrono::nanoseconds round_trip, TimePoint clear_at) noexcept {
    round_trip_ = round_trip;
    link_clear_at_ = clear_at;
  }
  void on_accepted(const Tracker& tracker, TimePoint now) noexcept;
  void on_answered(const Tracker& tracker, std::uint32_t value_size, TimePoint now) noexcept;
  // Call once for each on_accepted(), whether or not the command was answered.
  void on_removed(const Tracker& tracker, TimePoint now) noexcept;
  // Extends the deadlines and overdue times of the sent commands by up to `elapsed`, the length of the last
  // sampling interval, if the commands spent that time waiting for a busy link. Returns the time for which
  // lookups have been waiting for the link, or zero if the link is not delaying them.
  std::chrono::nanoseconds excuse_waits(RequestTable& requests, LinkStats stats,
                                        std::chrono::nanoseconds elapsed, TimePoint now) noexcept;

  void completed(const IoResult& /*result*/) noexcept override {}
  void released() noexcept override { pinging_ = false; }

 private:
  [[nodiscard]] CongestionWindow& window_of(const Tracker& tracker) noexcept {
    return tracker.request->op == IoOp::store ? writes_ : reads_;
  }

  std::chrono::nanoseconds target_;
  std::chrono::nanoseconds io_timeout_;
  std::chrono::nanoseconds round_trip_{0};
  std::chrono::nanoseconds delay_{0};
  CongestionWindow reads_;
  CongestionWindow writes_;
  CardLatency card_latency_;
  TimePoint link_clear_at_{};
  LinkProgress progress_;
  std::uint64_t answered_bytes_{0};
  TimePoint transfer_at_{};
  TimePoint ping_at_{};
  bool pinging_{false};
};

}  // namespace akv::card
