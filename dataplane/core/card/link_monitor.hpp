// Applies the rules of congestion.hpp to the commands of one I/O queue.
#pragma once

#include <chrono>
#include <cstdint>

#include "card/congestion.hpp"
#include "card/request_table.hpp"

namespace akv::card {

// Is itself the ping, which the queue sends like any request. Has no I/O or timer of its own.
class LinkMonitor final : public IoRequest {
 public:
  // The arguments are those of NvmeCardConfig.
  LinkMonitor(std::chrono::nanoseconds slow_threshold, std::chrono::nanoseconds io_timeout) noexcept;

  // The delay that the windows aim for. Call excuse_waits() at least this often while commands are pending.
  [[nodiscard]] std::chrono::nanoseconds target() const noexcept { return target_; }
  // The delay of the last ping, or less if a transfer has been quicker since.
  [[nodiscard]] std::chrono::nanoseconds delay() const noexcept { return delay_; }
  [[nodiscard]] bool has_room(IoOp transfer) const noexcept {
    return (transfer == IoOp::store ? writes_ : reads_).is_open();
  }
  // True if the queue should send the ping now. `oldest` is its oldest pending command.
  [[nodiscard]] bool wants_ping(const Tracker& oldest, TimePoint now) const noexcept;

  // Passes on what the admin queue has measured. See NvmeCard.
  void set_link(std::chrono::nanoseconds round_trip, TimePoint clear_at) noexcept {
    round_trip_ = round_trip;
    link_clear_at_ = clear_at;
  }
  void on_accepted(const Tracker& tracker, TimePoint now) noexcept;
  void on_answered(const Tracker& tracker, std::uint32_t value_size, TimePoint now) noexcept;
  // Follows each on_accepted(), with or without an answer.
  void on_removed(const Tracker& tracker, TimePoint now) noexcept;
  // Stops the clocks of the pending commands for the `elapsed` time, if they spent it waiting for a busy
  // link. Returns how long lookups have been waiting for that link, or zero.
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
