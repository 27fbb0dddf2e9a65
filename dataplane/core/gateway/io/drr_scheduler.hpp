// Fair scheduling of one card's commands.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>

#include "gateway/io/batch.hpp"

namespace akv::gateway {

// Two-level deficit round robin (Shreedhar and Varghese, 1995): namespaces share the card equally, and the
// flows of a namespace divide its share equally. Each session has two flows, so that small transfers and
// lookups do not queue behind bulk work: one flow for the sub-batches of large transfers and for the batches
// of ANCHOR requests, and one flow for all other batches. Within a flow, sub-batches are served in arrival
// order, and other batches round-robin. Not thread-safe.
class DrrScheduler {
 public:
  static constexpr std::int64_t kQuantum = 64 << 10U;  // costs are roughly bytes

  // add() ignores a batch that is already scheduled, and remove() ignores a batch that is not.
  void add(std::shared_ptr<Batch> batch);
  void remove(Batch& batch);

  [[nodiscard]] bool empty() const noexcept { return groups_.empty(); }
  // The batch to serve next. Requires !empty().
  [[nodiscard]] const std::shared_ptr<Batch>& current() const noexcept {
    return groups_.front().flows.front().batches.front();
  }
  // Charges the current batch for one command, and selects the batch to serve next.
  void charge(std::int64_t cost);

 private:
  struct Flow {
    std::uint64_t id{0};
    std::int64_t credit{kQuantum};
    std::deque<std::shared_ptr<Batch>> batches;
  };
  struct Group {
    KeyspaceId id{};
    std::int64_t credit{kQuantum};
    std::deque<Flow> flows;
  };

  std::deque<Group> groups_;
  std::uint64_t arrivals_{0};
};

}  // namespace akv::gateway
