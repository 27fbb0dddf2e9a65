// Tests a card's drive once a second, with or without traffic, and reports when it fails or recovers.
#pragma once

#include <condition_variable>
#include <functional>
#include <mutex>
#include <optional>
#include <stop_token>
#include <string>
#include <thread>

#include "softcard/store/card_file.hpp"
#include "softcard/store/drive_health.hpp"

namespace akv::softcard {

// One thread runs the self-test and another reports, because the first hangs with the drive.
class DriveMonitor {
 public:
  // Receives "PATH: ERROR", or nullopt after a recovery. If it throws, it is called again a second later.
  using Report = std::function<void(const std::optional<std::string>&)>;

  DriveMonitor(const CardFile& file, std::string path, Report report);

 private:
  void run_tests(const std::stop_token& stop);
  void run_reports(const std::stop_token& stop);
  [[nodiscard]] std::optional<std::string> verdict();
  // Returns false if the thread must stop.
  [[nodiscard]] bool pause(const std::stop_token& stop);

  const CardFile& file_;
  std::string path_;
  Report report_;
  std::mutex mutex_;
  std::condition_variable_any stopped_;
  DriveHealth health_;  // guarded by mutex_
  std::jthread tester_;
  std::jthread reporter_;
};

}  // namespace akv::softcard
