#include "softcard/store/drive_monitor.hpp"

#include <algorithm>
#include <exception>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {
namespace {

constexpr std::chrono::seconds kRoundTime{1};
constexpr std::chrono::milliseconds kSpeedTestTime{500};  // for the reads, and again for the writes

// Logs each drive that has a new problem or has recovered. Returns true if `before` and `after` differ.
bool log_changes(const std::vector<DriveProblem>& before, const std::vector<DriveProblem>& after,
                 const char* event) {
  for (const DriveProblem& problem : after) {
    if (std::ranges::count(before, problem) == 0)
      log_event(Level::error, event, {{"error", problem.drive + ": " + problem.reason}});
  }
  for (const DriveProblem& problem : before) {
    if (std::ranges::count(after, problem.drive, &DriveProblem::drive) == 0)
      log_event(Level::info, "drive_recovered", {{"path", problem.drive}});
  }
  return before != after;
}

}  // namespace

DriveMonitor::DriveMonitor(const DriveSet& set, std::chrono::seconds wait, Actions actions)
    : set_(set),
      actions_(std::move(actions)),
      set_health_(set.drives.size(), wait),
      health_(set.drives.size()) {
  for (const auto& drive : set.drives)
    busy_times_.push_back(drive->tracker().busy_time());
  for (std::size_t position = 0; position < set.drives.size(); ++position)
    threads_.emplace_back([this, position](const std::stop_token& stop) { run_tests(stop, position); });
  threads_.emplace_back([this](const std::stop_token& stop) { run_reports(stop); });
}

bool DriveMonitor::pause(const std::stop_token& stop, std::chrono::milliseconds duration) {
  std::unique_lock lock(mutex_);
  return !changed_.wait_for(lock, stop, duration, [&] { return stop.stop_requested(); });
}

// Runs the self-tests and speed tests of one drive. Frequent errors in the hosts' I/O count as a failed
// self-test, because a drive can fail everywhere except in the blocks that the self-test uses.
void DriveMonitor::run_tests(const std::stop_token& stop, std::size_t position) {
  Drive& drive = *set_.drives[position];
  SpeedTest done;
  for (std::uint64_t round = 0;;) {
    std::unique_lock lock(mutex_);
    const bool speed_test_due =
        changed_.wait_for(lock, stop, kRoundTime, [&] { return speed_test_.end != done.end; });
    done = speed_test_;
    lock.unlock();
    const bool is_last_round = stop.stop_requested();
    drive.raise_watermark(actions_.watermark());
    if (is_last_round) return;
    if (speed_test_due) {
      drive.run_speed_test(done.op, done.end);
      continue;
    }
    const auto tested = drive.self_test(round++);
    const auto observed = drive.tracker().take_frequent_error();
    lock.lock();
    health_[position].on_round(tested ? tested : observed);
  }
}

std::vector<std::uint64_t> DriveMonitor::measure(const std::stop_token& stop, FaultOp op) {
  std::vector<std::uint64_t> bytes;
  for (const auto& drive : set_.drives)
    bytes.push_back(drive->bytes_transferred());
  {
    const std::lock_guard lock(mutex_);
    speed_test_ = {op, Clock::now() + kSpeedTestTime};
  }
  changed_.notify_all();
  static_cast<void>(pause(stop, kSpeedTestTime));
  for (std::size_t position = 0; position < bytes.size(); ++position)
    bytes[position] = set_.drives[position]->bytes_transferred() - bytes[position];
  return bytes;
}

DriveReport DriveMonitor::evaluate() {
  const auto now = Clock::now();
  const std::chrono::duration<double> elapsed = now - std::exchange(evaluated_at_, now);
  DriveReport report;
  std::vector<DriveSetHealth::Round> rounds;
  const std::lock_guard lock(mutex_);
  for (std::size_t position = 0; position < health_.size(); ++position) {
    Drive& drive = *set_.drives[position];
    const auto waiting = now - drive.tracker().oldest().value_or(now);
    health_[position].on_waiting(waiting);
    const auto& error = health_[position].error();
    if (error) report.failed.push_back({drive.path().string(), *error});
    if (set_health_.is_slow(position))
      report.slow.push_back(
          {drive.path().string(), "the drive is far slower than the card's other drives", true});
    if (const auto reason = drive.describe_full())
      report.full.push_back({.drive = drive.path().string(), .reason = *reason, .full = true});
    const auto busy_time = drive.tracker().busy_time();
    rounds.push_back(
        {error.has_value(), (busy_time - std::exchange(busy_times_[position], busy_time)) / elapsed});
    if (!health_[position].has_errors()) rounds.back().waiting = waiting;
  }
  set_health_.on_round(now, rounds);
  return report;
}

void DriveMonitor::run_reports(const std::stop_token& stop) {
  DriveReport logged;
  bool reported = true;
  while (pause(stop, kRoundTime)) {
    const DriveReport report = evaluate();
    const bool failures_changed = log_changes(logged.failed, report.failed, "drive_failed");
    const bool space_changed = log_changes(logged.full, report.full, "drive_full");
    const bool changed =
        log_changes(logged.slow, report.slow, "drive_slow") || failures_changed || space_changed;
    logged = report;
    try {
      if (changed || !reported) actions_.report(report);
      reported = true;
    } catch (const std::exception& failure) {
      if (changed) log_event(Level::error, "card_record_not_written", {{"reason", failure.what()}});
      reported = false;
    }
    if (const auto dropped = set_health_.drives_to_drop(); !dropped.empty()) return actions_.drop(dropped);
    if (!set_health_.wants_speed_test(Clock::now())) continue;
    const auto reading = measure(stop, FaultOp::file_read);
    const auto writing = measure(stop, FaultOp::file_write);
    set_health_.on_speed_test(Clock::now(), reading, writing);
  }
}

}  // namespace akv::softcard
