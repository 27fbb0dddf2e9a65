#include "softcard/store/drive_monitor.hpp"

#include <exception>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {

DriveMonitor::DriveMonitor(const CardFile& file, std::string path, Report report)
    : file_(file),
      path_(std::move(path)),
      report_(std::move(report)),
      tester_([this](const std::stop_token& stop) { run_tests(stop); }),
      reporter_([this](const std::stop_token& stop) { run_reports(stop); }) {}

bool DriveMonitor::pause(const std::stop_token& stop) {
  std::unique_lock lock(mutex_);
  return !stopped_.wait_for(lock, stop, std::chrono::seconds(1), [&] { return stop.stop_requested(); });
}

// The hosts' I/O counts too, because a drive can fail everywhere but in the test blocks.
void DriveMonitor::run_tests(const std::stop_token& stop) {
  for (std::uint64_t round = 0; pause(stop); ++round) {
    const auto tested = file_.self_test(round);
    const auto observed = file_.tracker().take_frequent_error();
    const std::lock_guard lock(mutex_);
    health_.on_round(tested ? tested : observed);
  }
}

std::optional<std::string> DriveMonitor::verdict() {
  const auto now = Clock::now();
  const auto oldest = file_.tracker().oldest().value_or(now);
  const std::lock_guard lock(mutex_);
  health_.on_waiting(now - oldest);
  const auto& error = health_.error();
  return error ? std::optional(path_ + ": " + *error) : std::nullopt;
}

void DriveMonitor::run_reports(const std::stop_token& stop) {
  std::optional<std::string> logged;
  bool reported = true;
  while (pause(stop)) {
    const auto error = verdict();
    const bool changed = error != std::exchange(logged, error);
    if (changed && error) log_event(Level::error, "drive_failed", {{"error", *error}});
    if (changed && !error) log_event(Level::info, "drive_recovered", {{"path", path_}});
    if (reported && !changed) continue;
    try {
      report_(error);
      reported = true;
    } catch (const std::exception& failure) {
      if (changed) log_event(Level::error, "card_record_not_written", {{"reason", failure.what()}});
      reported = false;
    }
  }
}

}  // namespace akv::softcard
