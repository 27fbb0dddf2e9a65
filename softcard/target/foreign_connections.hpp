// Defence against a local user who had the card's port before the card.
#pragma once

#include "base/address.hpp"

namespace akv::softcard {

// Throws std::runtime_error if another user holds a connection that was accepted at `address`. That user
// could relay its host's authentication to this card, and then use the connection itself. Call this once the
// card listens there, so that no further one can appear.
void refuse_foreign_connections(const Address& address);

}  // namespace akv::softcard
