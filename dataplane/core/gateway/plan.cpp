#include "gateway/plan.hpp"

#include <algorithm>
#include <stdexcept>

#include "kv/keys.hpp"

namespace akv::gateway {

void check_fingerprint(const Plan& plan) {
  std::vector<kv::PlannedCard> cards;
  for (const SlotAssignment& assignment : plan.slots)
    cards.push_back({.slot = assignment.slot, .serial = assignment.card.serial});
  const std::string expected = kv::plan_fingerprint(plan.num_dbs, cards);
  if (plan.fingerprint != expected) {
    throw std::invalid_argument("fingerprint " + plan.fingerprint + " does not match the slots; expected " +
                                expected);
  }
}

Routing routing_of(const Plan& plan, const std::vector<std::string>& own_cards) {
  Routing routing{.num_dbs = plan.num_dbs, .routable = {}};
  for (const auto& [slot, routable, card, draining] : plan.slots) {
    if (routable) routing.routable.at(slot) = card.serial;
    routing.planned |= mask_of(slot);
    if (draining) routing.draining |= mask_of(slot);
    if (std::ranges::count(own_cards, card.serial) != 0) routing.own |= mask_of(slot);
  }
  return routing;
}

}  // namespace akv::gateway
