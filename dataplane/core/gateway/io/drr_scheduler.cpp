#include "gateway/io/drr_scheduler.hpp"

#include <algorithm>
#include <utility>

namespace akv::gateway {
namespace {

// Background work gets a session's share divided by this number.
constexpr std::int64_t kBackgroundDivisor = 16;

std::uint64_t flow_id(const Batch& batch) noexcept {
  return 2 * batch.session_id + (batch.is_sub_batch() || batch.markers ? 1 : 0);
}

template <typename Item, typename Id>
Item& find_or_append(std::deque<Item>& ring, const Id& id) {
  const auto found = std::ranges::find(ring, id, &Item::id);
  if (found != ring.end()) return *found;
  ring.push_back(Item{});
  ring.back().id = id;
  return ring.back();
}

template <typename Item>
void rotate(std::deque<Item>& ring) {
  ring.push_back(std::move(ring.front()));
  ring.pop_front();
}

// Subtracts `cost` from the deficit counter (`credit`) of the front item, then rotates the ring until the
// front item's counter is positive.
template <typename Item>
void charge_front(std::deque<Item>& ring, std::int64_t cost) {
  ring.front().credit -= cost;
  // Keep the counter of a lone item positive, so that the item is not penalized when a competitor arrives.
  if (ring.size() == 1) ring.front().credit = std::max<std::int64_t>(ring.front().credit, 1);
  while (ring.front().credit <= 0) {
    ring.front().credit += DrrScheduler::kQuantum;
    rotate(ring);
  }
}

}  // namespace

void DrrScheduler::add(std::shared_ptr<Batch> batch) {
  if (std::exchange(batch->scheduled, true)) return;
  Flow& flow = find_or_append(find_or_append(groups_, batch->keyspace->group).flows, flow_id(*batch));
  if (batch->arrival == 0) batch->arrival = ++arrivals_;
  // Sub-batches are sorted by first arrival. A sub-batch that is scheduled again, such as for a value's
  // remaining fragments, thus keeps its original position.
  const auto position = batch->is_sub_batch()
                            ? std::ranges::upper_bound(flow.batches, batch->arrival, {}, &Batch::arrival)
                            : flow.batches.end();
  flow.batches.insert(position, std::move(batch));
}

void DrrScheduler::remove(Batch& batch) {
  if (!std::exchange(batch.scheduled, false)) return;
  const auto group = std::ranges::find(groups_, batch.keyspace->group, &Group::id);
  const auto flow = std::ranges::find(group->flows, flow_id(batch), &Flow::id);
  flow->batches.erase(std::ranges::find(flow->batches, batch.shared_from_this()));
  if (flow->batches.empty()) group->flows.erase(flow);
  if (group->flows.empty()) groups_.erase(group);
}

void DrrScheduler::charge(std::int64_t cost) {
  auto& flows = groups_.front().flows;
  // Stay on a batch that is sending fragments from a bounce buffer. The buffer is kept until its last
  // fragment is stored, so interleaving such values would fill the heap.
  const Batch& batch = *current();
  const bool holds_buffer = !batch.fragmented.empty() && batch.entries[batch.fragmented.back()].bounce;
  if (flows.front().batches.size() > 1 && !holds_buffer && !batch.is_sub_batch())
    rotate(flows.front().batches);
  charge_front(flows, batch.session_id == 0 ? cost * kBackgroundDivisor : cost);
  charge_front(groups_, cost);
}

}  // namespace akv::gateway
