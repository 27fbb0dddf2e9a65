// Tracks the I/O results of a card's drives, and decides when a drive has failed, is slow, has recovered or
// must be dropped.
#pragma once

#include <cerrno>
#include <chrono>
#include <cstdint>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/clock.hpp"

namespace akv::softcard {

struct DriveProblem {
  std::string drive;  // path of the drive
  std::string reason;
  bool slow{false};  // true if the drive is only slow, and the card still uses it
  bool full{false};  // true if the drive's volume is full, and the card only serves reads

  bool operator==(const DriveProblem&) const = default;
};

[[nodiscard]] constexpr bool is_out_of_space(int error) noexcept {
  return error == ENOSPC || error == EDQUOT;
}

// Returns a text such as "writes fail: Input/output error".
[[nodiscard]] std::string describe_io_error(bool writing, int error);

// Records the I/O on a drive. Thread-safe.
class IoTracker {
 public:
  IoTracker() { running_.reserve(kMaxRunning); }

  // Records the start of an I/O. Returns the start time to pass to end().
  [[nodiscard]] TimePoint begin() noexcept;
  // Records the completion of an I/O. `error` is an errno value, or 0.
  void end(TimePoint started, bool writing, int error) noexcept;
  // Like begin() and end(), but for a gateway's local read. A local read never counts as hung or failed,
  // because the fault may lie with the gateway.
  void begin_lent() noexcept;
  void end_lent(bool succeeded) noexcept;

  // Returns the start time of the oldest outstanding I/O, or nullopt if there is none.
  [[nodiscard]] std::optional<TimePoint> oldest() const;
  // Returns a description of the error if, since the last call, at least three reads and at least 10 % of all
  // reads failed. The same rule applies separately to writes. Resets the counts.
  [[nodiscard]] std::optional<std::string> take_frequent_error();
  // Returns the total time during which some I/O was running.
  [[nodiscard]] std::chrono::nanoseconds busy_time() const;

 private:
  // Reserved capacity of running_, so that begin() does not allocate.
  static constexpr std::size_t kMaxRunning = 1U << 16U;

  struct Outcomes {
    std::uint64_t total{0};
    std::uint64_t failed{0};
    int error{0};
  };

  mutable std::mutex mutex_;
  std::vector<TimePoint> running_;
  std::size_t busy_{0};     // number of outstanding I/Os, including gateways' local reads
  TimePoint busy_since_{};  // valid while busy_ is not 0
  std::chrono::nanoseconds busy_before_{0};
  Outcomes reads_;
  Outcomes writes_;
};

// Decides whether one drive has failed. A drive fails after one hung I/O, or when three of the last 32
// self-test rounds have failed. The drive recovers after three consecutive successful rounds.
//
// Slow I/O does not fail a round. The rounds alternate between two test blocks, and the failures must include
// both blocks, so a single bad test block does not fail the drive.
class DriveHealth {
 public:
  static constexpr unsigned kRounds = 3;
  static constexpr std::chrono::seconds kHangTimeout{10};

  // Records one round of the self-test, with its error if it failed.
  void on_round(const std::optional<std::string>& error);
  // Records the age of the oldest outstanding I/O.
  void on_waiting(std::chrono::nanoseconds age);
  // Returns the reason while the drive counts as failed.
  [[nodiscard]] const std::optional<std::string>& error() const noexcept { return error_; }
  // Returns true if the drive counts as failed because of errors, and not only because of a hung I/O.
  [[nodiscard]] bool has_errors() const noexcept { return has_errors_; }

 private:
  std::optional<std::string> error_;
  bool has_errors_{false};
  unsigned good_{0};
  std::uint32_t bad_rounds_{0};  // one bit for each round, set if the round failed; bit 0 is the latest round
};

// Compares the drives of one card with each other. Drives are identified by their position in the card.
// Performs no I/O and reads no clock.
//
// Striping gives all drives the same load, so a slow drive is busy while the other drives are idle. This
// pattern is not proof: a rate-limited drive, such as a cloud volume, looks the same if it is the first to
// reach its limit. A speed test therefore saturates all drives and compares their throughput.
class DriveSetHealth {
 public:
  static constexpr std::uint64_t kSlowFactor = 4;
  static constexpr unsigned kSlowTests = 2;  // consecutive failed speed tests after which a drive is slow
  static constexpr std::chrono::seconds kTestInterval{5};
  // Pause after a conclusive speed test. The pause is long because tests use bandwidth and wear the drives.
  static constexpr std::chrono::seconds kPauseAfterVerdict{60};

  struct Round {
    bool failed{false};
    double busy_fraction{0};
    // Age of the oldest outstanding I/O, or nullopt if the drive has failed with errors.
    std::optional<std::chrono::nanoseconds> waiting{};
  };

  // A failed drive is dropped if, while another drive works, either of these conditions holds:
  // - The drive has been failing with errors for a total of `wait`. The total is reset after `wait` without
  //   errors.
  // - A single I/O has stalled for `wait`. Stalls do not add up, so a drive that is only slow is kept.
  DriveSetHealth(std::size_t drives, std::chrono::seconds wait) : drives_(drives), wait_(wait) {}

  // Records the state of the drives since the previous call. `rounds` has one element for each drive.
  void on_round(TimePoint now, std::span<const Round> rounds);
  [[nodiscard]] bool wants_speed_test(TimePoint now) const noexcept;
  // Records the result of a speed test: the bytes that each drive transferred in the read phase and in the
  // write phase.
  void on_speed_test(TimePoint now, std::span<const std::uint64_t> reading,
                     std::span<const std::uint64_t> writing);

  [[nodiscard]] bool is_slow(std::size_t drive) const noexcept {
    return drives_[drive].slow_tests >= kSlowTests;
  }
  // Returns the positions of all failed drives as soon as any of them is due to be dropped. Returns an empty
  // list before then, or if every drive has failed.
  [[nodiscard]] std::vector<std::size_t> drives_to_drop() const;

 private:
  struct State {
    bool failed{false};
    bool suspected{false};
    unsigned slow_tests{0};
    std::chrono::nanoseconds stalled_for{0};
    std::chrono::nanoseconds errors_for{0};
    TimePoint last_error{};
  };

  std::vector<State> drives_;
  std::chrono::seconds wait_;
  std::optional<TimePoint> last_round_;
  TimePoint next_test_{};
};

}  // namespace akv::softcard
