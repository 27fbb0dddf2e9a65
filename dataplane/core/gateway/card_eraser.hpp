// Empties a card for start_clean. The KV command set has no bulk delete, so this uses List and Delete.
#pragma once

#include <chrono>
#include <cstddef>
#include <string>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_set.hpp"

namespace akv::gateway {

struct EraseTarget {
  card::CardSet& cards;
  std::vector<Reactor*> workers;  // by index
  std::string serial;
  std::chrono::milliseconds io_timeout;
};

// Deletes up to a few hundred keys and returns their number, which is 0 only if the card is empty. The call
// blocks, so it must not run on a worker's thread. Throws std::runtime_error if the card is not connected or
// fails.
[[nodiscard]] std::size_t erase_some_keys(const EraseTarget& target);

}  // namespace akv::gateway
