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

namespace akv::gateway {

// One per worker. Not thread-safe.
class Router {
 public:
  Router(const OperationContext& context, PrefixCopier& copier) : context_(context), copier_(copier) {}

  // Reports to the request's sink, possibly before returning.
  void execute(const std::shared_ptr<Request>& request);

 private:
  class PutOperation;

  const OperationContext& context_;
  PrefixCopier& copier_;
  RecentLookups lookups_;
  std::unordered_map<std::uint64_t, std::weak_ptr<PutOperation>>
      running_puts_;  // by the hash of the last key
  // PUTs that are about to follow their predecessor, which is the second of each pair.
  std::deque<std::pair<std::shared_ptr<PutOperation>, std::shared_ptr<PutOperation>>> resumed_puts_;
};

}  // namespace akv::gateway
