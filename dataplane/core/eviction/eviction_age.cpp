#include "eviction/eviction_age.hpp"

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <iterator>

namespace akv {
namespace {

using Seconds = std::chrono::duration<double>;

constexpr Seconds kDecayTime{30};
// At this size, add_checkpoint() thins out the table to at most 2 * kAgePerGap * ln(uptime in seconds)
// checkpoints, which is 1,300 after ten years.
constexpr std::size_t kMaxCheckpoints = 2048;
constexpr int kAgePerGap = 32;

}  // namespace

void EvictionAgeMeter::add_checkpoint(Position position, Time now) {
  checkpoints_.push_back({position, now});
  if (checkpoints_.size() < kMaxCheckpoints) return;
  std::size_t kept = 1;
  for (std::size_t i = 1; i + 1 < checkpoints_.size(); ++i) {
    const Time next = checkpoints_[i + 1].time;
    if ((next - checkpoints_[kept - 1].time) * kAgePerGap > now - next)
      checkpoints_[kept++] = checkpoints_[i];
  }
  checkpoints_[kept] = checkpoints_.back();
  checkpoints_.resize(kept + 1);
}

EvictionAgeMeter::Time EvictionAgeMeter::time_of(Position use) const noexcept {
  const auto after = std::ranges::lower_bound(checkpoints_, use, {}, &Checkpoint::position);
  return (after == checkpoints_.begin() ? after : std::prev(after))->time;
}

void EvictionAgeMeter::record_eviction(Position last_use, std::uint32_t bytes, Time now) noexcept {
  const Time used = time_of(last_use);
  const double decay = bytes_ > 0 ? std::exp(-Seconds(now - last_eviction_) / kDecayTime) : 0;
  bytes_ = bytes_ * decay + bytes;
  recovered_bytes_ = recovered_bytes_ * decay + (recovered_ && last_use <= *recovered_ ? bytes : 0);
  byte_seconds_ = byte_seconds_ * decay + bytes * Seconds(now - used).count();
  last_eviction_ = now;
}

std::optional<EvictionAge> EvictionAgeMeter::age() const noexcept {
  if (bytes_ <= 0) return std::nullopt;
  return EvictionAge{.idle = std::chrono::round<std::chrono::milliseconds>(Seconds(byte_seconds_ / bytes_)),
                     .last_eviction = last_eviction_,
                     .lower_bound = recovered_bytes_ > bytes_ / 10};
}

}  // namespace akv
