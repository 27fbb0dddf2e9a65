// Lets a long lookup have a congested connection to itself. A state machine without I/O.
#pragma once

#include <algorithm>
#include <chrono>

#include "base/clock.hpp"

namespace akv::gateway {

// No window is smaller than one block, which on a shared link can take longer than each of a lookup's many
// round trips may. Transfers then pause, but run for at least as long afterwards, so that lookups cannot
// starve them.
class TransferPause {
 public:
  // Bridges the gaps between the rounds and the frames of a lookup.
  static constexpr std::chrono::milliseconds kLinger{5};
  static constexpr std::chrono::milliseconds kLongest{400};

  // Returns true if transfers must wait. Call it whenever `long_lookup` may have changed.
  [[nodiscard]] bool update(bool long_lookup, bool congested, TimePoint now) noexcept {
    if (extending_) end_ = std::min(now + kLinger, start_ + kLongest);
    const bool rested = now - end_ >= end_ - start_;
    if (long_lookup && congested && rested) {
      start_ = now;
      end_ = now + kLinger;
    }
    extending_ = long_lookup && now < end_;
    return now < end_;
  }

 private:
  TimePoint start_{};
  TimePoint end_{};
  bool extending_{false};
};

}  // namespace akv::gateway
