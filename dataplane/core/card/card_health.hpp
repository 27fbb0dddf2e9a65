// A card's circuit breaker and slowness detector, shared by the workers.
#pragma once

#include <atomic>
#include <chrono>
#include <mutex>
#include <optional>
#include <string>

#include "card/circuit_breaker.hpp"
#include "card/congestion.hpp"
#include "card/io_probe.hpp"

namespace akv::card {

// Adds locking and logging to the state machines of circuit_breaker.hpp. Thread-safe. Requests take no lock
// while the card is healthy and answers in time.
class CardHealth {
 public:
  CardHealth(std::string serial, const NvmeCardConfig& config);

  [[nodiscard]] bool is_open() const noexcept { return open_.load(std::memory_order_relaxed); }
  [[nodiscard]] Slowness slowness(TimePoint now) const noexcept;
  [[nodiscard]] bool is_slow() const noexcept { return slow_.load(std::memory_order_relaxed); }
  [[nodiscard]] std::optional<TimePoint> probe_due() const;
  // Sets the strikes in `snapshot`. For a connected card, also sets the state and fault if the circuit
  // breaker is open, or if the card is slow or saturated.
  void add_to(CardSnapshot& snapshot) const;

  // Records a successful command. `timely` is false if the answer was overdue (see
  // NvmeCardConfig::slow_threshold).
  void on_success(CommandKind kind, std::chrono::nanoseconds latency, bool timely);
  void on_error(CommandKind kind, CardFault fault, const std::string& reason, TimePoint now);
  // Counts a strike. Returns true if the strikes have reached io_timeout_strikes.
  [[nodiscard]] bool on_timeout(CommandKind kind);
  void on_overdue(CommandKind kind, TimePoint now);
  // Forgets the overdue commands of a kind, because a client and not the card has delayed them.
  void excuse_overdue(CommandKind kind);
  // Marks the card as making progress on lookups. Call with a zero `link_wait` when a lookup is answered in
  // time. While lookups are queued behind other traffic on a working link, call with the time that they have
  // waited. A wait of at least half of slow_threshold also marks the link as congested.
  void on_lookup_progress(std::chrono::nanoseconds link_wait, TimePoint now) noexcept;
  // Records the completion of a transfer that was requested at `since` and had to wait in a queue.
  void on_queued(TimePoint since, TimePoint now);
  // Records a read. `damaged` is true if the card reported the value as lost.
  void on_read(bool damaged, TimePoint now);
  // The remaining functions wrap the CircuitBreaker functions of the same names.
  void on_suspect(TimePoint now);
  void on_connected();
  void open(CardFault fault, const std::string& reason, TimePoint now);
  void skip_backoff(TimePoint now);
  [[nodiscard]] std::optional<ProbeKind> begin_probe(TimePoint now);
  void end_probe(const ProbeResult& result, TimePoint now);

 private:
  // Both functions require mutex_ to be held.
  void open_locked(CardFault fault, const std::string& reason, TimePoint now);
  void publish();

  const std::string serial_;
  const std::chrono::nanoseconds slow_threshold_;
  mutable std::mutex mutex_;
  CircuitBreaker breaker_;
  DamageDetector damage_;
  SlownessDetector detector_;
  SaturationDetector saturation_;
  std::string reason_;  // the reason why the breaker opened

  // Copies of the state for readers without the lock.
  std::atomic<bool> open_{false};
  std::atomic<bool> slow_{false};
  std::atomic<bool> slow_lookups_{false};
  std::atomic<bool> counts_reads_{false};
  PerKind<std::atomic<bool>> needs_success_;
  std::atomic<std::chrono::nanoseconds> lookup_latency_{};
  std::atomic<TimePoint> progress_at_{};
  std::atomic<TimePoint> lookup_overdue_at_{};
  std::atomic<TimePoint> congested_at_{};
};

}  // namespace akv::card
