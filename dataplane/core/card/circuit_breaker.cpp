#include "card/circuit_breaker.hpp"

#include <algorithm>
#include <numeric>

namespace akv::card {

bool DamageDetector::on_read(bool damaged, TimePoint now) noexcept {
  if (!damaged && is_clean()) return false;
  if (reads_ == 0) sample_began_ = now;
  ++reads_;
  if (damaged) ++damaged_;
  if (reads_ < kSampleReads || now - sample_began_ < kSampleInterval) return false;
  bad_samples_ = damaged_ > reads_ / 2 ? bad_samples_ + 1 : 0;
  reads_ = 0;
  damaged_ = 0;
  return bad_samples_ >= kSamples;
}

std::uint32_t CircuitBreaker::strikes() const noexcept {
  return std::accumulate(strikes_.values.begin(), strikes_.values.end(), std::uint32_t{0});
}

bool CircuitBreaker::is_clean(CommandKind kind) const noexcept {
  return strikes_[kind] == 0 && strikes_[CommandKind::lookup] == 0 && error_debt_[kind] == 0;
}

// Any success shows that the card responds, and so clears the lookup strikes. Read or write strikes are
// cleared only by a success of the same kind, which shows that the drive works.
void CircuitBreaker::on_success(CommandKind kind) noexcept {
  strikes_[kind] = strikes_[CommandKind::lookup] = 0;
  if (error_debt_[kind] != 0) --error_debt_[kind];
}

bool CircuitBreaker::on_error(CommandKind kind) noexcept {
  if (is_open()) return false;
  error_debt_[kind] += kSuccessesPerError;
  return error_debt_[kind] > (kErrorLimit - 1) * kSuccessesPerError;
}

bool CircuitBreaker::on_timeout(CommandKind kind) noexcept {
  ++strikes_[kind];
  return strikes() >= strike_limit_;
}

void CircuitBreaker::on_suspect(TimePoint now) noexcept {
  if (++suspects_ < kSuspectsPerProbe) return;
  suspects_ = 0;
  on_damage(now);
}

void CircuitBreaker::on_damage(TimePoint now) noexcept {
  damage_unchecked_ = true;
  request_probe(now);
}

bool CircuitBreaker::open(CardFault fault, TimePoint now) {
  if (is_open()) return false;
  fault_ = fault;
  if (now - closed_at_ >= kStableTime) backoff_.reset();
  probe_due_ = now + backoff_.next();
  return true;
}

void CircuitBreaker::request_probe(TimePoint now) noexcept {
  if (!is_open() && !probe_due_ && probe_ == Probe::none)
    probe_due_ = std::max(now, probe_ended_ + kProbeInterval);
}

void CircuitBreaker::skip_backoff(TimePoint now) noexcept {
  if (is_open()) probe_due_ = now;
}

std::optional<ProbeKind> CircuitBreaker::begin_probe(TimePoint now) noexcept {
  if (probe_due().value_or(TimePoint::max()) > now) return std::nullopt;
  probe_due_.reset();
  probe_ = is_open() ? Probe::readmission : Probe::check;
  const bool full = is_open() || (damage_unchecked_ && now >= next_full_check_);
  if (!full) return ProbeKind::light;
  damage_unchecked_ = false;
  if (!is_open()) next_full_check_ = now + kFullProbeInterval;
  return ProbeKind::full;
}

bool CircuitBreaker::end_probe(bool passed, TimePoint now) {
  probe_ended_ = now;
  // Only an I/O probe that began while the breaker was open can close the breaker.
  if (std::exchange(probe_, Probe::none) != Probe::readmission) return false;
  if (!passed) {
    if (!probe_due_) probe_due_ = now + kProbeInterval;
    return false;
  }
  fault_ = CardFault::none;
  strikes_ = error_debt_ = {};
  probe_due_.reset();
  closed_at_ = now;
  return true;
}

bool SlownessDetector::is_slow() const noexcept {
  return std::ranges::count(overdue_.values, kSamples) != 0;
}

void SlownessDetector::on_overdue(CommandKind kind, TimePoint now) noexcept {
  if (is_slow(kind) || now - sampled_at_[kind] < kSampleInterval) return;
  sampled_at_[kind] = now;
  ++overdue_[kind];
}

}  // namespace akv::card
