// Structured logging. Each event has a stable name and key-value fields, and goes to one process-wide sink.
#pragma once

#include <concepts>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <initializer_list>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>
#include <variant>
#include <vector>

#include "base/unique_fd.hpp"

namespace akv {

enum class Level : std::uint8_t { debug, info, warning, error };

[[nodiscard]] std::string_view to_string(Level level) noexcept;

using FieldValue = std::variant<bool, std::int64_t, std::uint64_t, double, std::string>;

struct Field {
  std::string key;
  FieldValue value;

  template <typename T>
  Field(std::string_view name, T&& from) : key(name), value(convert(std::forward<T>(from))) {}

 private:
  template <typename T>
  static FieldValue convert(T&& from) {
    using Plain = std::remove_cvref_t<T>;
    if constexpr (std::same_as<Plain, bool>) {
      return from;
    } else if constexpr (std::signed_integral<Plain>) {
      return static_cast<std::int64_t>(from);
    } else if constexpr (std::unsigned_integral<Plain>) {
      return static_cast<std::uint64_t>(from);
    } else if constexpr (std::floating_point<Plain>) {
      return static_cast<double>(from);
    } else {
      return std::string(std::string_view(from));
    }
  }
};

struct Event {
  Level level{Level::info};
  std::string name;
  double unix_seconds{0};  // wall clock, for display only
  std::vector<Field> fields;
};

// Destination of log events. Implementations must be thread-safe and must not block.
class EventSink {
 public:
  virtual ~EventSink() = default;
  virtual void emit(Event&& event) noexcept = 0;
};

// Writes one JSON object per line: {"timestamp", "level", "event", fields...}. Lines that would block are
// dropped, and the next line written reports their number as "dropped_events".
class JsonLinesSink final : public EventSink {
 public:
  // Does not take ownership of `fd`.
  explicit JsonLinesSink(int fd) noexcept : fd_(fd) {}
  void emit(Event&& event) noexcept override;

 private:
  int fd_;
  std::mutex mutex_;
  std::uint64_t dropped_{0};
};

// Bounded buffer of events for the Python logger. When the buffer is full, new events are dropped and
// counted.
class EventQueue final : public EventSink {
 public:
  // Throws std::system_error if eventfd() fails.
  explicit EventQueue(std::size_t capacity);
  void emit(Event&& event) noexcept override;

  // Returns a descriptor that is readable while events are pending.
  [[nodiscard]] int fd() const noexcept { return wakeup_.get(); }
  // Drains the queue, oldest first. Appends an "events_dropped" event if the queue has overflowed.
  [[nodiscard]] std::vector<Event> take();

 private:
  std::size_t capacity_;
  UniqueFd wakeup_;
  std::mutex mutex_;
  std::deque<Event> pending_;
  std::uint64_t dropped_{0};
};

// Installs the process-wide sink and returns the previous one. The default writes JSON lines to stderr.
std::shared_ptr<EventSink> set_event_sink(std::shared_ptr<EventSink> sink);

// Thread-safe. `name` is a stable snake_case identifier that operators search for.
void log_event(Level level, std::string_view name, std::initializer_list<Field> fields = {});

}  // namespace akv
