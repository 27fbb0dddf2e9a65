// Tests a card's drives once a second, with or without traffic, and reports those that are failed, slow or
// full.
#pragma once

#include <condition_variable>
#include <functional>
#include <mutex>
#include <optional>
#include <stop_token>
#include <thread>
#include <vector>

#include "softcard/store/drive_health.hpp"
#include "softcard/store/drive_set.hpp"

namespace akv::softcard {

struct DriveReport {
  std::vector<DriveProblem> failed;  // the card cannot serve while this list is not empty
  std::vector<DriveProblem> slow;
  std::vector<DriveProblem> full;
};

// Each drive has its own test thread. A separate thread evaluates and reports the results, because a test
// thread blocks when its drive hangs.
class DriveMonitor {
 public:
  struct Actions {
    // Called whenever the report changes. If the callback throws, it is retried a second later.
    std::function<void(const DriveReport&)> report;
    // Called with the positions of the drives that the card must drop. The monitor reports nothing
    // afterwards.
    std::function<void(const std::vector<std::size_t>&)> drop;
    // Returns the current value of CardFileSpec::watermark. Called by all test threads, also when they stop.
    std::function<std::uint64_t()> watermark;
  };

  // `wait` is the time for which a drive may fail before it is dropped; see DriveSetHealth.
  DriveMonitor(const DriveSet& set, std::chrono::seconds wait, Actions actions);

 private:
  struct SpeedTest {
    FaultOp op{FaultOp::file_read};
    TimePoint end{};
  };

  void run_tests(const std::stop_token& stop, std::size_t position);
  void run_reports(const std::stop_token& stop);
  [[nodiscard]] DriveReport evaluate();
  // Runs one phase of the speed test on all drives. Returns the bytes that each drive transferred meanwhile,
  // including the hosts' I/O.
  [[nodiscard]] std::vector<std::uint64_t> measure(const std::stop_token& stop, FaultOp op);
  // Returns false if the thread must stop.
  [[nodiscard]] bool pause(const std::stop_token& stop, std::chrono::milliseconds duration);

  const DriveSet& set_;
  Actions actions_;
  DriveSetHealth set_health_;
  std::vector<std::chrono::nanoseconds> busy_times_;  // total busy time of each drive at evaluated_at_
  TimePoint evaluated_at_{Clock::now()};

  std::mutex mutex_;
  std::condition_variable_any changed_;
  std::vector<DriveHealth> health_;  // guarded by mutex_
  SpeedTest speed_test_;             // guarded by mutex_
  std::vector<std::jthread> threads_;
};

}  // namespace akv::softcard
