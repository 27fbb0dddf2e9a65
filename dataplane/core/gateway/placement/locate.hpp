// Finds keys on the cards: sends the Exist commands that a Lookup plans, and limits the wait for slow cards.
#pragma once

#include <cstdint>
#include <span>

#include "base/task.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/lookup.hpp"

namespace akv::gateway {

// Selects which of the slow and congested cards a lookup waits for.
enum class Patience : std::uint8_t {
  hinted_cards,  // only the cards that are likely to have the keys
  all_cards,     // every card; for keys that are probably stored, such as the keys of a GET
};

// Runs `lookup` over `keys` until the lookup is complete or `fanout` is aborted. The answers are recorded in
// `lookup` and in LocationHints.
Task<> locate(Fanout& fanout, std::span<const kv::EngineKey> keys, Lookup& lookup,
              Patience patience = Patience::hinted_cards);

// Plans a lookup of a chain on all usable cards, starting with the card that most likely has the chain.
[[nodiscard]] Lookup plan_chain_lookup(const Fanout& fanout, std::span<const kv::EngineKey> chain,
                                       Lookup::Goal goal);

// Returns a writable card that has the key `anchor` (see Request::anchor). If no such card exists, chooses a
// card by hashing the key, so that all gateways agree. If there are local cards, only they qualify. Requires
// at least one writable card.
Task<Slot> locate_anchor(Fanout& fanout, kv::EngineKey anchor);

}  // namespace akv::gateway
