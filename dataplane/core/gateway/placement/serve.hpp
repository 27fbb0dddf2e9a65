// One coroutine per kind of request. Each sets the outcomes of the request's entries, and leaves those that
// it did not reach pending. They require a usable card and a pending entry. The Router sends the reply.
#pragma once

#include "base/task.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/running_puts.hpp"

namespace akv::gateway {

// Stores all entries on one card: that of the anchor, or else one that has the longest stored prefix of their
// chain. If that card fails, all of them go to another. An ANCHOR stores a marker for each key of its chain
// after the stored prefix. If it names an anchor itself, that prefix is the first key.
Task<> serve_put(Fanout& fanout, Request& request, PrefixCopier& copier, RunningPuts& running_puts);

// Reads each block from its hinted card. Blocks without a hint, and blocks whose read fails, are looked up
// on the cards not tried yet.
Task<> serve_get(Fanout& fanout, Request& request);

// Also sets the request's card id and miss reason.
Task<> serve_exists(Fanout& fanout, Request& request);

// Keys that the anchor's card lacks and another card has are copied to the anchor's card.
Task<> serve_anchored_exists(Fanout& fanout, Request& request, PrefixCopier& copier);

// Any card may have a copy, so a key is gone only if every planned card confirms it.
Task<> serve_delete(Fanout& fanout, Request& request);

}  // namespace akv::gateway
