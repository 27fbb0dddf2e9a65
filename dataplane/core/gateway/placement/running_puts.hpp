// Lets a PUT follow the one whose chain it continues. A lookup cannot see blocks that are still being
// written.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <unordered_map>
#include <utility>
#include <vector>

#include "gateway/placement/fanout.hpp"

namespace akv::gateway {

// The state of a PUT that its successors watch.
struct PutProgress {
  void wake_successors() {
    for (const auto& weak : std::exchange(successors, {})) {
      if (const auto successor = weak.lock()) successor->wake();
    }
  }

  std::shared_ptr<const Routing> routing;  // gives `card` its meaning
  std::optional<Slot> card;                // unset while the PUT is choosing one
  bool finished{false};
  std::vector<std::weak_ptr<Fanout>> successors;  // waiting for a change
};

// By the placement hash of each PUT's last key. One per worker.
using RunningPuts = std::unordered_map<std::uint64_t, std::shared_ptr<PutProgress>>;

}  // namespace akv::gateway
