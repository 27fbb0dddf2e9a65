// The evidence about a card's drives, and the rules that declare one failed, slow or recovered, or drop it.
#pragma once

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
  std::string drive;  // its path
  std::string reason;
  bool slow{false};  // the card still uses the drive

  bool operator==(const DriveProblem&) const = default;
};

// Returns a text such as "writes fail: Input/output error".
[[nodiscard]] std::string describe_io_error(bool writing, int error);

// Records the I/O on a drive. Thread-safe.
class IoTracker {
 public:
  IoTracker() { running_.reserve(kMaxRunning); }

  [[nodiscard]] TimePoint begin() noexcept;
  // `error` is an errno value, or 0.
  void end(TimePoint started, bool writing, int error) noexcept;
  // The same for a host's own read. It never counts as hung or failed, because the host may be at fault.
  void begin_lent() noexcept;
  void end_lent(bool succeeded) noexcept;

  // Returns the start of the oldest I/O that has not returned.
  [[nodiscard]] std::optional<TimePoint> oldest() const;
  // Returns the error if at least three and a tenth of the reads, or of the writes, failed since the last
  // call.
  [[nodiscard]] std::optional<std::string> take_frequent_error();
  // Returns the total time during which some I/O was running.
  [[nodiscard]] std::chrono::nanoseconds busy_time() const;

 private:
  static constexpr std::size_t kMaxRunning = 1U << 16U;  // reserved, so that begin() does not allocate

  struct Outcomes {
    std::uint64_t total{0};
    std::uint64_t failed{0};
    int error{0};
  };

  mutable std::mutex mutex_;
  std::vector<TimePoint> running_;
  std::size_t busy_{0};     // those and the lent reads
  TimePoint busy_since_{};  // while busy_ is not 0
  std::chrono::nanoseconds busy_before_{0};
  Outcomes reads_;
  Outcomes writes_;
};

// A drive has failed after three bad rounds among the last 32, or one hung I/O. It recovers after three good
// rounds in a row. Slow I/O spoils no round, and a bad test block only the even or the odd ones, which is not
// enough.
class DriveHealth {
 public:
  static constexpr unsigned kRounds = 3;
  static constexpr std::chrono::seconds kHangTimeout{10};

  // Records one round of the self-test, with its error if it failed.
  void on_round(const std::optional<std::string>& error);
  // Records the age of the oldest I/O that has not returned.
  void on_waiting(std::chrono::nanoseconds age);
  // Returns the reason while the drive counts as failed.
  [[nodiscard]] const std::optional<std::string>& error() const noexcept { return error_; }
  // Returns true if the drive counts as failed because of errors, and not only because of a hung I/O.
  [[nodiscard]] bool has_errors() const noexcept { return has_errors_; }

 private:
  std::optional<std::string> error_;
  bool has_errors_{false};
  unsigned good_{0};
  std::uint32_t bad_rounds_{0};  // a bit for each round; the lowest is the latest
};

// Judges the drives of one card against each other. Drives are given by position. Free of I/O and clocks.
//
// Striping gives all drives the same load, so a slow one is busy while the others idle. That is only a
// suspicion: a drive with a rate limit, as in a cloud, looks the same if it is the first to reach its limit.
// A speed test therefore loads all drives fully, and compares what they transfer.
class DriveSetHealth {
 public:
  static constexpr std::uint64_t kSlowFactor = 4;
  static constexpr unsigned kSlowTests = 2;  // in a row
  static constexpr std::chrono::seconds kTestInterval{5};
  // After a verdict, because tests cost bandwidth and wear.
  static constexpr std::chrono::seconds kPauseAfterVerdict{60};

  struct Round {
    bool failed{false};
    double busy_fraction{0};
    // The age of the oldest I/O, if the drive has no errors.
    std::optional<std::chrono::nanoseconds> waiting{};
  };

  // A drive is dropped once it has been failed for `wait`, while another drive worked. Times with errors add
  // up until the drive has worked for `wait`. Stalls do not add up, so a drive that completes its I/O is
  // never dropped, however slow the drive is.
  DriveSetHealth(std::size_t drives, std::chrono::seconds wait) : drives_(drives), wait_(wait) {}

  void on_round(TimePoint now, std::span<const Round> rounds);
  [[nodiscard]] bool wants_speed_test(TimePoint now) const noexcept;
  // Takes the bytes that each drive transferred while all were reading, and while all were writing.
  void on_speed_test(TimePoint now, std::span<const std::uint64_t> reading,
                     std::span<const std::uint64_t> writing);

  [[nodiscard]] bool is_slow(std::size_t drive) const noexcept {
    return drives_[drive].slow_tests >= kSlowTests;
  }
  // Returns no drive, or all failed drives.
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
