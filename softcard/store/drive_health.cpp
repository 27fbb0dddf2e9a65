#include "softcard/store/drive_health.hpp"

#include <algorithm>
#include <system_error>
#include <utility>

namespace akv::softcard {

std::string describe_io_error(bool writing, int error) {
  return (writing ? "writes fail: " : "reads fail: ") + std::generic_category().message(error);
}

TimePoint IoTracker::begin() noexcept {
  const std::lock_guard lock(mutex_);
  return running_.emplace_back(Clock::now());
}

void IoTracker::end(TimePoint started, bool writing, int error) noexcept {
  const std::lock_guard lock(mutex_);
  running_.erase(std::ranges::lower_bound(running_, started));
  Outcomes& outcomes = writing ? writes_ : reads_;
  ++outcomes.total;
  if (error == 0) return;
  ++outcomes.failed;
  outcomes.error = error;
}

std::optional<TimePoint> IoTracker::oldest() const {
  const std::lock_guard lock(mutex_);
  return running_.empty() ? std::nullopt : std::optional(running_.front());
}

std::optional<std::string> IoTracker::take_frequent_error() {
  const auto frequent = [](Outcomes outcomes) {
    return outcomes.failed >= 3 && outcomes.failed * 10 >= outcomes.total;
  };
  const std::lock_guard lock(mutex_);
  const auto reads = std::exchange(reads_, {});
  const auto writes = std::exchange(writes_, {});
  if (frequent(writes)) return describe_io_error(true, writes.error);
  if (frequent(reads)) return describe_io_error(false, reads.error);
  return std::nullopt;
}

void DriveHealth::on_round(const std::optional<std::string>& error) {
  good_ = error ? 0 : good_ + 1;
  bad_ = error ? bad_ + 1 : 0;
  if (bad_ >= kRounds || good_ >= kRounds) error_ = error;
}

void DriveHealth::on_waiting(std::chrono::nanoseconds age) {
  if (age < kHangTimeout) return;
  good_ = 0;
  error_ = "I/O has hung for more than " + std::to_string(kHangTimeout.count()) + " s";
}

}  // namespace akv::softcard
