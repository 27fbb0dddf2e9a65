// The rules that take a connected card out of service or mark it slow. State machines without I/O.
#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>

#include "base/backoff.hpp"
#include "base/clock.hpp"
#include "card/card_set.hpp"

namespace akv::card {

// A card answers lookups from its index, and a drive can fail in one direction only. Each kind of command is
// therefore judged on its own.
enum class CommandKind : std::uint8_t { lookup, read, write };

template <typename Value>
struct PerKind {
  [[nodiscard]] Value& operator[](CommandKind kind) noexcept {
    return values[static_cast<std::size_t>(kind)];
  }
  [[nodiscard]] const Value& operator[](CommandKind kind) const noexcept {
    return values[static_cast<std::size_t>(kind)];
  }

  std::array<Value, 3> values{};
};

// A light probe is one small value. A full one resembles the traffic, and so costs the drive more.
enum class ProbeKind : std::uint8_t { light, full };

// Tells a drive that keeps losing values from one that lost some in a power cut. Each lost value is reported
// once, because it is then deleted, so only the first kind of drive fails most reads for long.
class DamageDetector {
 public:
  // A sample spans at least this long and this many reads.
  static constexpr std::chrono::seconds kSampleInterval{1};
  static constexpr std::uint32_t kSampleReads = 16;
  static constexpr std::uint32_t kSamples = 20;

  // True if an intact read would change nothing.
  [[nodiscard]] bool is_clean() const noexcept { return damaged_ == 0 && bad_samples_ == 0; }
  // Returns true if this read ends a sample, and most reads were damaged in each of the last kSamples.
  [[nodiscard]] bool on_read(bool damaged, TimePoint now) noexcept;

 private:
  TimePoint sample_began_{};
  std::uint32_t reads_{0};
  std::uint32_t damaged_{0};
  std::uint32_t bad_samples_{0};
};

// Closed, the card is in service. Open, only probes reach it, and the first one that passes closes it.
//
// The backoff delays only an outage's first probe, to keep out a card that passes probes and fails traffic.
// A failed probe harms no request, so the length of an outage does not delay the card's return.
class CircuitBreaker {
 public:
  static constexpr std::uint32_t kErrorLimit = 5;
  // This many successes cancel one error, so a card that fails over 1 % of its commands reaches the limit.
  static constexpr std::uint32_t kSuccessesPerError = 100;
  static constexpr std::uint32_t kSuspectsPerProbe = 3;
  // The backoff restarts only after this long in service.
  static constexpr std::chrono::seconds kStableTime{60};
  // From the end of one probe to the start of the next.
  static constexpr std::chrono::seconds kProbeInterval{1};
  static constexpr std::chrono::seconds kFullProbeInterval{30};

  CircuitBreaker(std::uint32_t strike_limit, Backoff backoff)
      : strike_limit_(strike_limit), backoff_(std::move(backoff)) {}

  [[nodiscard]] bool is_open() const noexcept { return fault_ != CardFault::none; }
  // The fault that opened the breaker.
  [[nodiscard]] CardFault fault() const noexcept { return fault_; }
  [[nodiscard]] std::uint32_t strikes() const noexcept;
  // True if on_success() would change nothing.
  [[nodiscard]] bool is_clean(CommandKind kind) const noexcept;
  // Empty if no probe is wanted, or one is running.
  [[nodiscard]] std::optional<TimePoint> probe_due() const noexcept {
    return probe_ == Probe::none ? probe_due_ : std::nullopt;
  }

  void on_success(CommandKind kind) noexcept;
  // Both return true if the limit is reached. The caller then calls open().
  [[nodiscard]] bool on_error(CommandKind kind) noexcept;
  [[nodiscard]] bool on_timeout(CommandKind kind) noexcept;
  // Counts damaged data. A client can cause that too, so it only leads to a probe.
  void on_suspect(TimePoint now) noexcept;
  // The card has reported a value as lost. That leads to a probe at once.
  void on_damage(TimePoint now) noexcept;
  void on_connected() noexcept { strikes_ = {}; }
  // Returns false if the breaker was open already.
  bool open(CardFault fault, TimePoint now);

  // Schedules a probe of a card in service.
  void request_probe(TimePoint now) noexcept;
  // Ends the current wait of an open breaker. The backoff is not reset.
  void skip_backoff(TimePoint now) noexcept;
  // Returns the probe that is due, if any. The caller then runs it and calls end_probe().
  [[nodiscard]] std::optional<ProbeKind> begin_probe(TimePoint now) noexcept;
  // Returns true if that closed the breaker.
  bool end_probe(bool passed, TimePoint now);

 private:
  enum class Probe : std::uint8_t { none, check, readmission };

  std::uint32_t strike_limit_;
  Backoff backoff_;
  CardFault fault_{CardFault::none};
  PerKind<std::uint32_t> strikes_;
  PerKind<std::uint32_t> error_debt_;  // in successes
  std::uint32_t suspects_{0};
  bool damage_unchecked_{false};
  TimePoint next_full_check_{};
  Probe probe_{Probe::none};
  std::optional<TimePoint> probe_due_;
  TimePoint probe_ended_{};
  TimePoint closed_at_{};
};

// A kind of command is slow once some were overdue for a second in total, with none answered in time. One
// timely answer ends that, so a card that is busy but keeps up is never slow.
class SlownessDetector {
 public:
  static constexpr std::chrono::milliseconds kSampleInterval{100};
  static constexpr std::uint32_t kSamples = 10;

  [[nodiscard]] bool is_slow(CommandKind kind) const noexcept { return overdue_[kind] == kSamples; }
  [[nodiscard]] bool is_slow() const noexcept;
  // True if on_timely() would change nothing.
  [[nodiscard]] bool is_clean(CommandKind kind) const noexcept { return overdue_[kind] == 0; }

  // Counts at most once per interval, however many workers report.
  void on_overdue(CommandKind kind, TimePoint now) noexcept;
  void on_timely(CommandKind kind) noexcept { overdue_[kind] = 0; }

 private:
  PerKind<std::uint32_t> overdue_;  // samples
  PerKind<TimePoint> sampled_at_;
};

}  // namespace akv::card
