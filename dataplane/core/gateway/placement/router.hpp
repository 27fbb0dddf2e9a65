// Executes client requests across the cards: finds stored blocks and chooses the card for new ones.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <unordered_map>
#include <utility>

#include "gateway/placement/operation.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/recent_lookups.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/running_puts.hpp"

namespace akv::gateway {

// One per worker. Not thread-safe.
class Router {
 public:
  Router(const PlacementContext& context, PrefixCopier& copier) : context_(context), copier_(copier) {}

  // Reports to the request's sink, possibly before returning.
  void execute(const std::shared_ptr<Request>& request);

 private:
  Task<> run(Fanout& fanout, std::shared_ptr<Request> request);

  const PlacementContext& context_;
  PrefixCopier& copier_;
  RecentLookups lookups_;
  RunningPuts running_puts_;
};

}  // namespace akv::gateway
