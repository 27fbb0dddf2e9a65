// One coroutine per kind of request. Each coroutine sets the outcomes of the entries that it processes, and
// leaves the other entries pending. Each requires a pending entry. The Router sends the reply.
#pragma once

#include "base/task.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/running_puts.hpp"

namespace akv::gateway {

// Stores all entries on one card: the card that has the key Request::anchor, or else a card that has the
// longest stored prefix of the chain. If that card fails, all entries are stored on another card. If there
// are local cards, only they qualify.
//
// Also serves ANCHOR, which stores a one-byte marker for each key of its chain after the stored prefix. If an
// ANCHOR has Request::anchor set, the chain is not looked up, and only its first key is treated as stored.
Task<> serve_put(Fanout& fanout, Request& request, PrefixCopier& copier, RunningPuts& running_puts);

// Reads each block from the memory tier, or else from the card that LocationHints suggests. Blocks without a
// hint, and blocks whose read fails, are looked up on the cards not tried yet. Blocks from other servers are
// passed to the ReadCopier.
Task<> serve_get(Fanout& fanout, Request& request);

// Looks up the keys in the memory tier and on the cards, and sets the request's card id and miss reason.
Task<> serve_exists(Fanout& fanout, Request& request);

// Looks up the keys, first on the card that has the key Request::anchor. Keys that are found only on other
// cards are copied to that card in the background. If there are local cards, only they are searched.
Task<> serve_anchored_exists(Fanout& fanout, Request& request, PrefixCopier& copier);

// Deletes the keys from the memory tier and all usable cards. Any card may have a copy, so an entry succeeds
// only if every card of the plan confirms the deletion.
Task<> serve_delete(Fanout& fanout, Request& request);

}  // namespace akv::gateway
