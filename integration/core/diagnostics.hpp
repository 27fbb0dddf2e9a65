// Errors, counters and log messages of one client.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

namespace akv::client {

// The order must match ERROR_TYPES in calls.py.
enum class ErrorKind : uint8_t { unavailable, deadline, protocol, refused, authentication, incompatible };

// An Error that is thrown on the transport's driver thread closes the session.
struct Error {
  ErrorKind kind;
  std::string message;
};

[[noreturn]] inline void protocol_error(std::string message) {
  throw Error{ErrorKind::protocol, std::move(message)};
}

// clang-format off
enum class Counter : uint8_t {
  sessions, sessions_lost, protocol_errors, unavailable, deadlines, refused, cancelled,
  direct_values, staged_values, inline_values, busy_values, too_large_values, hits_discarded,
  regions_refused, arenas_reduced, completions_dropped};
inline constexpr std::array counter_names{
  "sessions", "sessions_lost", "protocol_errors", "unavailable", "deadlines", "refused", "cancelled",
  "direct_values", "staged_values", "inline_values", "busy_values", "too_large_values", "hits_discarded",
  "regions_refused", "arenas_reduced", "completions_dropped"};
// clang-format on

enum class LogLevel : uint8_t { info = 20, warning = 30 };  // As in Python's logging.

struct LogRecord {
  LogLevel level;
  std::string message;
};

// A client's counters, last error and log messages. Logging needs the GIL, so messages are queued here until
// the I/O thread logs them. Repeated messages are dropped. Thread-safe.
class Diagnostics {
 public:
  void count(Counter counter, uint64_t amount = 1) { counters_.at(static_cast<size_t>(counter)) += amount; }
  uint64_t counter(size_t index) const { return counters_.at(index); }

  // Adds `amount` to the counter, and logs `message` with `detail` on the first occurrence. `message` must be
  // a string literal, because repeats are detected by its address.
  void count_and_log_once(Counter counter, uint64_t amount, const char* message,
                          const std::string& detail = {}, LogLevel level = LogLevel::warning) {
    count(counter, amount);
    const std::lock_guard lock(mutex_);
    if (logged_.insert(message).second) {
      const char* name = counter_names.at(static_cast<size_t>(counter));
      log_.push_back({level, message + detail + " (logged once, counted in " + name + ")"});
    }
  }

  void record_error(const Error& error) {
    const std::lock_guard lock(mutex_);
    last_error_ = error;
  }

  void record_outage(const Error& error) {
    const std::lock_guard lock(mutex_);
    last_error_ = error;
    if (std::exchange(outage_, error.message) != error.message) {
      log_.push_back({LogLevel::warning, "akv cache unavailable: " + error.message});
    }
  }

  void record_recovery(const std::string& address) {
    const std::lock_guard lock(mutex_);
    if (std::exchange(outage_, std::nullopt)) {
      log_.push_back({LogLevel::info, "Gateway at " + address + " is available again"});
    }
  }

  std::optional<Error> last_error() const {
    const std::lock_guard lock(mutex_);
    return last_error_;
  }

  bool has_log() const {
    const std::lock_guard lock(mutex_);
    return !log_.empty();
  }

  std::vector<LogRecord> take_log() {
    const std::lock_guard lock(mutex_);
    return std::exchange(log_, {});
  }

 private:
  std::array<std::atomic<uint64_t>, counter_names.size()> counters_{};
  mutable std::mutex mutex_;
  std::optional<Error> last_error_;
  std::optional<std::string> outage_;
  std::set<const char*> logged_;
  std::vector<LogRecord> log_;
};

}  // namespace akv::client
