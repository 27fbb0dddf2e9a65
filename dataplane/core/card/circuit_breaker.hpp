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

// Health is tracked separately for each kind of command, because the kinds fail independently: a card answers
// lookups from its index, and a drive can fail only its reads or only its writes.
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

// A light I/O probe tests one small value. A full probe resembles real traffic, and so puts more load on the
// drive.
enum class ProbeKind : std::uint8_t { light, full };

// Distinguishes a drive that keeps losing values from a drive that lost some in a power cut. A lost value is
// reported only once, because it is then deleted. If most reads fail for a long time, the drive must
// therefore still be losing values.
class DamageDetector {
 public:
  // Reads are evaluated in samples. A sample lasts at least kSampleInterval and has at least kSampleReads
  // reads.
  static constexpr std::chrono::seconds kSampleInterval{1};
  static constexpr std::uint32_t kSampleReads = 16;
  static constexpr std::uint32_t kSamples = 20;

  // True if an intact read would change nothing.
  [[nodiscard]] bool is_clean() const noexcept { return damaged_ == 0 && bad_samples_ == 0; }
  // Records a read. Returns true if the read completes a sample, and most reads were damaged in each of the
  // last kSamples samples.
  [[nodiscard]] bool on_read(bool damaged, TimePoint now) noexcept;

 private:
  TimePoint sample_began_{};
  std::uint32_t reads_{0};
  std::uint32_t damaged_{0};
  std::uint32_t bad_samples_{0};
};

// While the breaker is closed, the card is in service. While it is open, the card receives only I/O probes,
// and the first probe that passes closes the breaker.
//
// The backoff delays only the first probe of an outage, so a card that passes probes but fails real traffic
// stays out of service for longer each time. A failed probe harms no request, so later probes run at a fixed
// interval, and a card returns to service promptly even after a long outage.
class CircuitBreaker {
 public:
  static constexpr std::uint32_t kErrorLimit = 5;
  // This many successes cancel one error, so a card that fails over 1 % of its commands eventually reaches
  // kErrorLimit.
  static constexpr std::uint32_t kSuccessesPerError = 100;
  static constexpr std::uint32_t kSuspectsPerProbe = 3;
  // The backoff is reset only after the card has been in service for this long.
  static constexpr std::chrono::seconds kStableTime{60};
  // Time from the end of one I/O probe to the start of the next.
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
  // Returns the time of the next I/O probe, or nullopt if no probe is scheduled or a probe is running.
  [[nodiscard]] std::optional<TimePoint> probe_due() const noexcept {
    return probe_ == Probe::none ? probe_due_ : std::nullopt;
  }

  void on_success(CommandKind kind) noexcept;
  // on_error() returns true if the errors have reached kErrorLimit, and on_timeout() if the strikes have
  // reached `strike_limit`. The caller must then call open().
  [[nodiscard]] bool on_error(CommandKind kind) noexcept;
  [[nodiscard]] bool on_timeout(CommandKind kind) noexcept;
  // Counts a checksum or digest mismatch. A client can also cause a mismatch, so repeated mismatches only
  // trigger an I/O probe, and do not open the breaker.
  void on_suspect(TimePoint now) noexcept;
  // Records that the card reported a value as lost. A single report triggers an I/O probe.
  void on_damage(TimePoint now) noexcept;
  void on_connected() noexcept { strikes_ = {}; }
  // Returns false if the breaker was open already.
  bool open(CardFault fault, TimePoint now);

  // Schedules an I/O probe, unless the breaker is open or a probe is already scheduled or running.
  void request_probe(TimePoint now) noexcept;
  // Makes the next I/O probe of an open breaker due immediately. The backoff is not reset.
  void skip_backoff(TimePoint now) noexcept;
  // Returns the probe that is due, if any. The caller then runs it and calls end_probe().
  [[nodiscard]] std::optional<ProbeKind> begin_probe(TimePoint now) noexcept;
  // Records the result of an I/O probe. Returns true if the result closed the breaker.
  bool end_probe(bool passed, TimePoint now);

 private:
  enum class Probe : std::uint8_t { none, check, readmission };

  std::uint32_t strike_limit_;
  Backoff backoff_;
  CardFault fault_{CardFault::none};
  PerKind<std::uint32_t> strikes_;
  PerKind<std::uint32_t> error_debt_;  // number of successes needed to cancel the recorded errors
  std::uint32_t suspects_{0};
  bool damage_unchecked_{false};
  TimePoint next_full_check_{};
  Probe probe_{Probe::none};
  std::optional<TimePoint> probe_due_;
  TimePoint probe_ended_{};
  TimePoint closed_at_{};
};

// Classifies a kind of command as slow once such commands have been overdue for a second in total, with no
// timely answer in between. One timely answer resets the count, so a card that is busy but keeps up is never
// classified as slow.
class SlownessDetector {
 public:
  static constexpr std::chrono::milliseconds kSampleInterval{100};
  static constexpr std::uint32_t kSamples = 10;

  [[nodiscard]] bool is_slow(CommandKind kind) const noexcept { return overdue_[kind] == kSamples; }
  [[nodiscard]] bool is_slow() const noexcept;
  // True if on_timely() would change nothing.
  [[nodiscard]] bool is_clean(CommandKind kind) const noexcept { return overdue_[kind] == 0; }

  // Records an overdue command. Counts at most once per kSampleInterval, however many workers report.
  void on_overdue(CommandKind kind, TimePoint now) noexcept;
  void on_timely(CommandKind kind) noexcept { overdue_[kind] = 0; }

 private:
  PerKind<std::uint32_t> overdue_;  // samples with an overdue command since the last timely answer
  PerKind<TimePoint> sampled_at_;
};

}  // namespace akv::card
