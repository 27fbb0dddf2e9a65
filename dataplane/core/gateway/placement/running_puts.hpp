// Tracks running PUTs, so that a PUT that continues the chain of another PUT chooses the same card. A lookup
// cannot find blocks that are still being written.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <unordered_map>
#include <utility>
#include <vector>

#include "gateway/placement/fanout.hpp"

namespace akv::gateway {

// The state of a running PUT. Its successors are the PUTs that continue its chain.
struct PutProgress {
  void wake_successors() {
    for (const auto& weak : std::exchange(successors, {})) {
      if (const auto successor = weak.lock()) successor->wake();
    }
  }

  std::shared_ptr<const Routing> routing;  // the routing to which the slot in `card` refers
  std::optional<Slot> card;                // unset while the PUT is choosing a card
  bool finished{false};
  std::vector<std::weak_ptr<Fanout>> successors;  // woken when `card` or `finished` is set
};

// A worker's running PUTs, by the placement hash of each PUT's last key.
using RunningPuts = std::unordered_map<std::uint64_t, std::shared_ptr<PutProgress>>;

}  // namespace akv::gateway
