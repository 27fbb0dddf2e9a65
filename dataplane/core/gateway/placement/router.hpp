// Executes client requests across the cards: finds stored blocks and chooses the card for new ones.
#pragma once

#include <memory>

#include "base/task.hpp"
#include "gateway/placement/backlog.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/recent_lookups.hpp"
#include "gateway/placement/renewals.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/running_puts.hpp"

namespace akv::gateway {

// Each worker has its own Router. Not thread-safe.
class Router {
 public:
  Router(const PlacementContext& context, PrefixCopier& copier, BacklogSpace& backlog_space)
      : context_(context), copier_(copier), backlog_(context, backlog_space, copier, running_puts_) {}

  // Starts a coroutine that serves the request and reports to its sink, possibly before this call returns.
  // The request is destroyed after RequestSink::request_released().
  void execute(std::unique_ptr<Request> request);
  // Returns the capacity of the smallest card on which a new dialog may be placed, or 0 if no such card has
  // reported its capacity.
  [[nodiscard]] std::uint64_t smallest_card_bytes() const;
  // Returns the size above which no usable card could keep a value. Without a card, or with a card that has
  // not reported its capacity, there is no limit.
  [[nodiscard]] std::uint64_t max_value_bytes() const;

 private:
  void interpret_prefix(Request& request);
  Task<> run(Fanout& fanout, std::unique_ptr<Request> request);
  Task<> serve(Fanout& fanout, Request& request);
  Task<> prepare_put(Fanout& fanout, Request& request);
  void evacuate_chain(const UsableCards& cards, const Request& request);
  void track_reads(const Fanout& fanout, const Request& request);

  const PlacementContext& context_;
  PrefixCopier& copier_;
  RecentLookups lookups_;
  Renewals renewals_;
  RunningPuts running_puts_;
  Backlog backlog_;
};

}  // namespace akv::gateway
