// A card's circuit breaker and slowness detector, shared by the workers.
#pragma once

#include <atomic>
#include <chrono>
#include <mutex>
#include <optional>
#include <string>

#include "card/circuit_breaker.hpp"
#include "card/io_probe.hpp"

namespace akv::card {

// Adds locking and logging to the state machines of circuit_breaker.hpp. Thread-safe. Requests to a healthy
// card take no lock.
class CardHealth {
 public:
  CardHealth(std::string serial, const NvmeCardConfig& config);

  [[nodiscard]] bool is_open() const noexcept { return open_.load(std::memory_order_relaxed); }
  [[nodiscard]] Slowness slowness() const noexcept;
  [[nodiscard]] std::optional<TimePoint> probe_due() const;
  // Adds the strikes and, for a connected card, the state and fault that its health implies.
  void add_to(CardSnapshot& snapshot) const;

  // `timely` is false for an answer that was overdue.
  void on_success(CommandKind kind, std::chrono::nanoseconds latency, bool timely);
  void on_error(CommandKind kind, CardFault fault, const std::string& reason, TimePoint now);
  // Returns true if the card has struck out.
  [[nodiscard]] bool on_timeout(CommandKind kind);
  void on_overdue(CommandKind kind, TimePoint now);
  void on_suspect(TimePoint now);
  void on_connected();
  void open(CardFault fault, const std::string& reason, TimePoint now);
  void skip_backoff(TimePoint now);
  [[nodiscard]] bool begin_probe(TimePoint now);
  void end_probe(const ProbeResult& result, TimePoint now);

 private:
  // These require mutex_.
  void open_locked(CardFault fault, const std::string& reason, TimePoint now);
  void publish();

  const std::string serial_;
  mutable std::mutex mutex_;
  CircuitBreaker breaker_;
  SlownessDetector detector_;
  std::string reason_;  // for which the breaker opened

  // Copies of the state for readers without the lock.
  std::atomic<bool> open_{false};
  std::atomic<bool> slow_{false};
  std::atomic<bool> slow_lookups_{false};
  PerKind<std::atomic<bool>> needs_success_;
  std::atomic<std::chrono::nanoseconds> lookup_latency_{};
};

}  // namespace akv::card
