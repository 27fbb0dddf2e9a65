#include "softcard/store/drive_health.hpp"

#include <algorithm>
#include <bit>
#include <system_error>
#include <utility>

namespace akv::softcard {
namespace {

// A drive is suspected of being slow if it is busy for most of a round, and for more than twice as long as
// the median of the other drives.
constexpr double kMinBusyFraction = 0.5;
constexpr double kBusyFactor = 2;

// Requires two values or more.
template <typename Value>
Value median_of_others(std::span<const Value> values, std::size_t index) {
  std::vector<Value> others(values.begin(), values.end());
  others.erase(others.begin() + static_cast<std::ptrdiff_t>(index));
  std::ranges::sort(others);
  return others[others.size() / 2];
}

}  // namespace

std::string describe_io_error(bool writing, int error) {
  return (writing ? "writes fail: " : "reads fail: ") + std::generic_category().message(error);
}

TimePoint IoTracker::begin() noexcept {
  const std::lock_guard lock(mutex_);
  const auto now = Clock::now();
  if (busy_++ == 0) busy_since_ = now;
  return running_.emplace_back(now);
}

void IoTracker::end(TimePoint started, bool writing, int error) noexcept {
  const std::lock_guard lock(mutex_);
  running_.erase(std::ranges::lower_bound(running_, started));
  if (--busy_ == 0) busy_before_ += Clock::now() - busy_since_;
  Outcomes& outcomes = writing ? writes_ : reads_;
  ++outcomes.total;
  if (error == 0) return;
  ++outcomes.failed;
  outcomes.error = error;
}

void IoTracker::begin_lent() noexcept {
  const std::lock_guard lock(mutex_);
  if (busy_++ == 0) busy_since_ = Clock::now();
}

void IoTracker::end_lent(bool succeeded) noexcept {
  const std::lock_guard lock(mutex_);
  if (--busy_ == 0) busy_before_ += Clock::now() - busy_since_;
  if (succeeded) ++reads_.total;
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

std::chrono::nanoseconds IoTracker::busy_time() const {
  const std::lock_guard lock(mutex_);
  return busy_ == 0 ? busy_before_ : busy_before_ + (Clock::now() - busy_since_);
}

void DriveHealth::on_round(const std::optional<std::string>& error) {
  good_ = error ? 0 : good_ + 1;
  bad_rounds_ = bad_rounds_ << 1U | (error ? 1U : 0U);
  constexpr std::uint32_t even = 0x55555555;
  const bool both_blocks = (bad_rounds_ & even) != 0 && (bad_rounds_ & ~even) != 0;
  const bool fails = error && both_blocks && std::cmp_greater_equal(std::popcount(bad_rounds_), kRounds);
  if (!fails && good_ < kRounds) return;
  error_ = error;
  has_errors_ = fails;
}

void DriveHealth::on_waiting(std::chrono::nanoseconds age) {
  if (age < kHangTimeout) return;
  good_ = 0;
  error_ = "I/O has hung for more than " + std::to_string(kHangTimeout.count()) + " s";
}

void DriveSetHealth::on_round(TimePoint now, std::span<const Round> rounds) {
  std::vector<double> busy;
  for (const Round& round : rounds)
    busy.push_back(round.busy_fraction);
  for (std::size_t index = 0; index < drives_.size(); ++index) {
    drives_[index].failed = rounds[index].failed;
    drives_[index].suspected = drives_.size() > 1 && busy[index] > kMinBusyFraction &&
                               busy[index] > kBusyFactor * median_of_others<double>(busy, index);
  }
  // If all drives have failed, none is dropped. The cause probably lies outside the drives, and the card
  // would have no drive left.
  const bool all_failed = std::ranges::all_of(drives_, &State::failed);
  const auto elapsed = now - std::exchange(last_round_, now).value_or(now);
  for (std::size_t index = 0; index < drives_.size(); ++index) {
    State& drive = drives_[index];
    const auto& waiting = rounds[index].waiting;
    const bool is_outlier = drive.failed && !all_failed;
    drive.stalled_for =
        is_outlier && waiting ? std::min(drive.stalled_for + elapsed, *waiting) : std::chrono::nanoseconds{0};
    if (is_outlier && !waiting) {
      drive.errors_for += elapsed;
      drive.last_error = now;
    } else if (now - drive.last_error >= wait_) {
      drive.errors_for = {};
    }
  }
}

bool DriveSetHealth::wants_speed_test(TimePoint now) const noexcept {
  const auto in_doubt = [](const State& drive) { return drive.suspected || drive.slow_tests > 0; };
  return now >= next_test_ && std::ranges::any_of(drives_, in_doubt) &&
         std::ranges::none_of(drives_, &State::failed);
}

void DriveSetHealth::on_speed_test(TimePoint now, std::span<const std::uint64_t> reading,
                                   std::span<const std::uint64_t> writing) {
  next_test_ = now + kPauseAfterVerdict;
  for (std::size_t index = 0; index < drives_.size(); ++index) {
    const auto lags = [index](std::span<const std::uint64_t> bytes) {
      return bytes[index] * kSlowFactor < median_of_others(bytes, index);
    };
    const bool slow = lags(reading) || lags(writing);
    drives_[index].slow_tests = slow ? drives_[index].slow_tests + 1 : 0;
    if (slow && !is_slow(index)) next_test_ = now + kTestInterval;
  }
}

std::vector<std::size_t> DriveSetHealth::drives_to_drop() const {
  std::vector<std::size_t> failed;
  bool overdue = false;
  for (std::size_t index = 0; index < drives_.size(); ++index) {
    const State& drive = drives_[index];
    if (!drive.failed) continue;
    failed.push_back(index);
    if (std::max(drive.stalled_for, drive.errors_for) >= wait_) overdue = true;
  }
  return overdue && failed.size() < drives_.size() ? failed : std::vector<std::size_t>{};
}

}  // namespace akv::softcard
