#include "card/card_health.hpp"

#include <utility>

#include "base/events.hpp"

namespace akv::card {
namespace {

constexpr std::chrono::milliseconds kCongestionMemory{500};
// Minimum interval between updates of progress_at_, so that the workers do not write to a shared cache line
// for every command.
constexpr std::chrono::milliseconds kProgressResolution{1};

}  // namespace

CardHealth::CardHealth(std::string serial, const NvmeCardConfig& config)
    : serial_(std::move(serial)),
      slow_threshold_(config.slow_threshold),
      breaker_(config.io_timeout_strikes,
               Backoff(config.probe_backoff_first, config.probe_backoff_cap, make_uniform())) {}

Slowness CardHealth::slowness(TimePoint now) const noexcept {
  if (slow_lookups_.load(std::memory_order_relaxed))
    return {.any = true, .lookups = true, .lookup_latency = lookup_latency_.load(std::memory_order_relaxed)};
  const bool withholds = now - lookup_overdue_at_.load(std::memory_order_relaxed) < slow_threshold_ / 4;
  const bool answers = now - progress_at_.load(std::memory_order_relaxed) < slow_threshold_;
  // On a congested link, a connection's data arrives in bursts with long gaps. The link therefore still
  // counts as congested for kCongestionMemory after the last observation.
  const bool congested = now - congested_at_.load(std::memory_order_relaxed) < kCongestionMemory;
  return {.any = is_slow(), .progressing = congested || (answers && !withholds), .congested = congested};
}

std::optional<TimePoint> CardHealth::probe_due() const {
  const std::lock_guard lock(mutex_);
  return breaker_.probe_due();
}

void CardHealth::add_to(CardSnapshot& snapshot) const {
  const std::lock_guard lock(mutex_);
  snapshot.strikes = breaker_.strikes();
  if (snapshot.state != CardState::live) return;
  if (breaker_.is_open()) {
    snapshot.state = CardState::circuit_open;
    snapshot.fault = breaker_.fault();
    snapshot.last_error = reason_;
  } else if (detector_.is_slow()) {
    snapshot.fault = CardFault::slow;
  } else if (snapshot.fault == CardFault::none && saturation_.is_saturated(monotonic_now())) {
    snapshot.fault = CardFault::saturated;
  }
}

void CardHealth::on_success(CommandKind kind, std::chrono::nanoseconds latency, bool timely) {
  if (timely && !needs_success_[kind].load(std::memory_order_relaxed)) return;
  const std::lock_guard lock(mutex_);
  if (kind == CommandKind::lookup) lookup_latency_ = latency;
  breaker_.on_success(kind);
  if (timely) detector_.on_timely(kind);
  publish();
}

void CardHealth::on_error(CommandKind kind, CardFault fault, const std::string& reason, TimePoint now) {
  const std::lock_guard lock(mutex_);
  if (breaker_.on_error(kind)) open_locked(fault, "too many commands failed; the last one: " + reason, now);
  publish();
}

bool CardHealth::on_timeout(CommandKind kind) {
  const std::lock_guard lock(mutex_);
  const bool struck_out = breaker_.on_timeout(kind);
  publish();
  return struck_out;
}

void CardHealth::on_overdue(CommandKind kind, TimePoint now) {
  const std::lock_guard lock(mutex_);
  if (kind == CommandKind::lookup) lookup_overdue_at_ = now;
  detector_.on_overdue(kind, now);
  if (detector_.is_slow()) breaker_.request_probe(now);
  publish();
}

void CardHealth::excuse_overdue(CommandKind kind) {
  const std::lock_guard lock(mutex_);
  detector_.on_timely(kind);
  publish();
}

void CardHealth::on_lookup_progress(std::chrono::nanoseconds link_wait, TimePoint now) noexcept {
  if (now - progress_at_.load(std::memory_order_relaxed) >= kProgressResolution) progress_at_ = now;
  if (link_wait >= slow_threshold_ / 2) congested_at_ = now;
}

void CardHealth::on_queued(TimePoint since, TimePoint now) {
  const std::lock_guard lock(mutex_);
  saturation_.on_queued(since, now);
}

void CardHealth::on_read(bool damaged, TimePoint now) {
  if (!damaged && !counts_reads_.load(std::memory_order_relaxed)) return;
  const std::lock_guard lock(mutex_);
  if (damaged) breaker_.on_damage(now);
  if (damage_.on_read(damaged, now))
    open_locked(CardFault::corrupt_values, "the card keeps reporting most values as lost", now);
  publish();
}

void CardHealth::on_suspect(TimePoint now) {
  const std::lock_guard lock(mutex_);
  breaker_.on_suspect(now);
}

void CardHealth::on_connected() {
  const std::lock_guard lock(mutex_);
  breaker_.on_connected();
  publish();
}

void CardHealth::open(CardFault fault, const std::string& reason, TimePoint now) {
  const std::lock_guard lock(mutex_);
  open_locked(fault, reason, now);
  publish();
}

void CardHealth::skip_backoff(TimePoint now) {
  const std::lock_guard lock(mutex_);
  breaker_.skip_backoff(now);
}

std::optional<ProbeKind> CardHealth::begin_probe(TimePoint now) {
  const std::lock_guard lock(mutex_);
  return breaker_.begin_probe(now);
}

void CardHealth::end_probe(const ProbeResult& result, TimePoint now) {
  const std::lock_guard lock(mutex_);
  if (breaker_.end_probe(result.passed, now))
    log_event(Level::info, "card_circuit_closed", {{"serial", serial_}});
  if (result.fault != CardFault::none)
    open_locked(result.fault, "a probe value could not be stored and read back", now);
  // Keep probing a slow card. It gets little traffic, so I/O probes may be the only way to detect its
  // recovery.
  if (detector_.is_slow()) breaker_.request_probe(now);
  publish();
}

void CardHealth::open_locked(CardFault fault, const std::string& reason, TimePoint now) {
  if (!breaker_.open(fault, now)) return;
  reason_ = reason;
  log_event(Level::warning, "card_circuit_opened",
            {{"serial", serial_}, {"fault", to_string(fault)}, {"reason", reason}});
}

void CardHealth::publish() {
  open_ = breaker_.is_open();
  counts_reads_ = !damage_.is_clean();
  slow_lookups_ = detector_.is_slow(CommandKind::lookup);
  for (const CommandKind kind : {CommandKind::lookup, CommandKind::read, CommandKind::write})
    needs_success_[kind] = !breaker_.is_clean(kind) || !detector_.is_clean(kind);
  const bool slow = detector_.is_slow();
  if (slow_.exchange(slow) == slow) return;
  log_event(slow ? Level::warning : Level::info, slow ? "card_slow" : "card_no_longer_slow",
            {{"serial", serial_}});
}

}  // namespace akv::card
