#include "card/card_queue.hpp"

#include <algorithm>
#include <limits>
#include <utility>

#include "card/io_queue.hpp"
#include "card/nvme_card.hpp"
#include "card/nvme_path.hpp"

namespace akv::card {
namespace {

// Factor on the expected latency of a path that has no free capacity. A command waits for the full path
// unless another path would take less than this many times as long.
constexpr double kFullPathPenalty = 3;

}  // namespace

CardQueue::CardQueue(NvmeCard& card, std::size_t worker)
    : card_(card),
      worker_(worker),
      reactor_(*card.workers[worker]),
      probe_([this](IoRequest& request) { return enqueue(request); },
             [this](const ProbeResult& result) {
               card_.health.end_probe(result, reactor_.now());
               schedule_probe();
             }) {}

template <typename Visit>
void CardQueue::for_each_in_use(Visit visit) const {
  const TimePoint now = reactor_.now();
  int best = std::numeric_limits<int>::max();
  for (const auto& path : paths_) {
    if (path->queues[worker_]->is_connected()) best = std::min(best, path->rank(now));
  }
  // Compare with <=, because another thread may have ended a path's probation, and so lowered its rank, since
  // the first loop.
  for (const auto& path : paths_) {
    if (path->queues[worker_]->is_connected() && path->rank(now) <= best) visit(*path->queues[worker_]);
  }
}

NvmeIoQueue* CardQueue::choose(IoOp op, std::uint64_t bytes) const noexcept {
  NvmeIoQueue* chosen = nullptr;
  std::chrono::duration<double> shortest{};
  for_each_in_use([&](NvmeIoQueue& queue) {
    const bool full = queue.free_commands() == 0 || (bytes != 0 && !queue.has_capacity(op));
    const auto latency = queue.expected_latency(op, bytes) * (full ? kFullPathPenalty : 1);
    if (chosen != nullptr && latency >= shortest) return;
    chosen = &queue;
    shortest = latency;
  });
  return chosen;
}

bool CardQueue::ready() const noexcept {
  const auto is_connected = [this](const auto& path) { return path->queues[worker_]->is_connected(); };
  return !card_.health.is_open() && std::ranges::any_of(paths_, is_connected);
}

bool CardQueue::submit(IoRequest& request) noexcept {
  if (card_.health.is_open() || !enqueue(request)) return false;
  const std::uint64_t bytes = request.bytes();
  if (bytes != 0) transfer_bytes_ = bytes;
  if (request.op == IoOp::store) card_.recent_value_size.record(bytes, reactor_.now());
  return true;
}

bool CardQueue::enqueue(IoRequest& request) noexcept {
  NvmeIoQueue* const queue = choose(request.op, request.bytes());
  return queue != nullptr && queue->enqueue(request);
}

bool CardQueue::fail_over(IoRequest& request, TimePoint deadline) noexcept {
  if (card_.health.is_open() && !is_probe(&request)) return false;
  NvmeIoQueue* const queue = choose(request.op, request.bytes());
  return queue != nullptr && queue->take_over(request, deadline);
}

std::uint32_t CardQueue::max_value_bytes() const noexcept {
  std::uint32_t smallest = std::numeric_limits<std::uint32_t>::max();
  for_each_in_use([&](const NvmeIoQueue& queue) { smallest = std::min(smallest, queue.max_value_bytes()); });
  // The last path can close on another thread after the caller has seen ready().
  return smallest == std::numeric_limits<std::uint32_t>::max() ? card_.max_value_bytes.load() : smallest;
}

std::chrono::microseconds CardQueue::round_trip() const noexcept {
  std::chrono::microseconds longest{0};
  for_each_in_use([&](const NvmeIoQueue& queue) { longest = std::max(longest, queue.round_trip()); });
  return longest;
}

// A card that is classified as slow always has capacity, even if its congestion window is full. The delay
// then comes from the card and not from the link, so enforcing the window would only reduce throughput.
bool CardQueue::has_capacity(IoOp transfer) const noexcept {
  const NvmeIoQueue* const queue = choose(transfer, std::max<std::uint64_t>(transfer_bytes_, 1));
  return queue == nullptr || queue->has_capacity(transfer) || card_.health.is_slow();
}

bool CardQueue::congested() const noexcept {
  const NvmeIoQueue* const queue = choose(IoOp::exist, 0);
  return queue != nullptr && queue->congested();
}

void CardQueue::report_corrupt() noexcept {
  card_.recent_fault.record(CardFault::corrupt_values, reactor_.now());
  card_.health.on_suspect(reactor_.now());
  schedule_probe();
}

void CardQueue::record_read(bool damaged) noexcept {
  if (damaged) card_.recent_fault.record(CardFault::corrupt_values, reactor_.now());
  card_.health.on_read(damaged, reactor_.now());
  if (damaged || card_.health.is_open()) schedule_probe();
}

void CardQueue::add_path(std::shared_ptr<NvmePath> path) {
  paths_.push_back(std::move(path));
}

void CardQueue::remove_path(const NvmePath& path) {
  std::erase_if(paths_, [&](const auto& other) { return other.get() == &path; });
}

bool CardQueue::has_alternative_to(const NvmePath& path) const noexcept {
  return std::ranges::any_of(paths_, [&](const auto& other) {
    return other.get() != &path && other->queues[worker_]->is_connected();
  });
}

void CardQueue::schedule_probe() noexcept {
  reactor_.cancel(std::exchange(probe_timer_, 0));
  const auto due = card_.health.probe_due();
  if (due && choose(IoOp::store, 0) != nullptr)
    probe_timer_ = reactor_.call_at(*due, [this] { run_probe(); });
}

void CardQueue::run_probe() noexcept {
  probe_timer_ = 0;
  const NvmeIoQueue* const queue = choose(IoOp::store, 0);
  const auto kind = queue != nullptr ? card_.health.begin_probe(reactor_.now()) : std::nullopt;
  if (!kind) return schedule_probe();
  probe_.start(*kind, {.traffic_value_bytes = card_.recent_value_size.get(),
                       .max_value_bytes = max_value_bytes(),
                       .free_commands = queue->free_commands()});
}

}  // namespace akv::card
