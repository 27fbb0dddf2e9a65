// Pauses transfers on a congested connection while a long lookup runs. A state machine without I/O.
#pragma once

#include <algorithm>
#include <chrono>

#include "base/clock.hpp"

namespace akv::gateway {

// Flow control always allows at least one block in flight. On a shared link, waiting behind one block in each
// of many round trips can make a lookup too slow, so transfers pause during the lookup. After a pause,
// transfers run for at least as long as the pause lasted, so that lookups cannot starve them.
class TransferPause {
 public:
  // A pause continues for this long after a lookup's batch, to cover the gap until the next round or frame.
  static constexpr std::chrono::milliseconds kLinger{5};
  static constexpr std::chrono::milliseconds kLongest{400};

  // Returns true if transfers must wait. `long_lookup` is true while a batch with Batch::long_lookup is
  // unfinished. Call this method whenever that may have changed.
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
