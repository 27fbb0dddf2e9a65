// The evidence about a card's drive, and the rules that declare it failed or recovered.
#pragma once

#include <chrono>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "base/clock.hpp"

namespace akv::softcard {

// Returns a text such as "writes fail: Input/output error".
[[nodiscard]] std::string describe_io_error(bool writing, int error);

// Records the I/O on a drive. Thread-safe.
class IoTracker {
 public:
  IoTracker() { running_.reserve(kMaxRunning); }

  [[nodiscard]] TimePoint begin() noexcept;
  // `error` is an errno value, or 0.
  void end(TimePoint started, bool writing, int error) noexcept;

  // Returns the start of the oldest I/O that has not returned.
  [[nodiscard]] std::optional<TimePoint> oldest() const;
  // Returns the error if at least three and a tenth of the reads, or of the writes, failed since the last
  // call.
  [[nodiscard]] std::optional<std::string> take_frequent_error();

 private:
  static constexpr std::size_t kMaxRunning = 1U << 16U;  // reserved, so that begin() does not allocate

  struct Outcomes {
    std::uint64_t total{0};
    std::uint64_t failed{0};
    int error{0};
  };

  mutable std::mutex mutex_;
  std::vector<TimePoint> running_;
  Outcomes reads_;
  Outcomes writes_;
};

// A drive has failed after three bad rounds in a row or one hung I/O, and recovers after three good rounds.
// A bad block spoils at most every other round, and slow I/O none.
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

 private:
  std::optional<std::string> error_;
  unsigned good_{0};
  unsigned bad_{0};
};

}  // namespace akv::softcard
