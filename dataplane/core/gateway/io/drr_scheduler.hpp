// Fair scheduling of one card's commands.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>

#include "gateway/io/batch.hpp"

namespace akv::gateway {

// Two-level deficit round robin (Shreedhar and Varghese, 1995): namespaces share the card equally, and so do
// the flows of a namespace. A session's stripes and markers have a flow of their own, so that they pace
// neither its small transfers nor its lookups. Stripes are served in order, and the batches of other flows
// alternate. Not thread-safe.
class DrrScheduler {
 public:
  static constexpr std::int64_t kQuantum = 64 << 10U;  // costs are roughly bytes

  // Both do nothing if the batch is already in the requested state.
  void add(std::shared_ptr<Batch> batch);
  void remove(Batch& batch);

  [[nodiscard]] bool empty() const noexcept { return groups_.empty(); }
  // The batch to serve next. Requires !empty().
  [[nodiscard]] const std::shared_ptr<Batch>& current() const noexcept {
    return groups_.front().flows.front().batches.front();
  }
  // Charges the current batch for one command and advances.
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
