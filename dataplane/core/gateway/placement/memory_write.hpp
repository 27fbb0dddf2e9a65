// The effect of a PUT or DELETE on the memory tier (docs/design/memory-tier.md).
#pragma once

#include <cstdint>
#include <memory>
#include <vector>

#include "gateway/io/memory_fill.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/request.hpp"

namespace akv::gateway {

// Create the object before the request sends a command to a card, and call finish() when it has its results.
//
// A request that may change a key's value erases the key from the tier, and keeps all other requests from
// adding the key meanwhile. The tier therefore never has a value that the request has replaced or deleted.
class MemoryWrite {
 public:
  MemoryWrite(Fanout& fanout, Request& request);

  // Adds a batch to the next round that copies the values of a PUT for the tier. Later calls add nothing.
  void add_to_round();
  // Adds the copied values to the tier. A value that can change is added only if a card has stored it.
  Task<> finish();

 private:
  struct Fill {
    std::uint32_t index;  // of the request's entry
    std::shared_ptr<MemoryFill> fill;
  };

  void plan_fills();
  void begin_replacements();

  Fanout& fanout_;
  Request& request_;
  memory::Tier* tier_;
  std::vector<Fill> fills_;
  bool is_copying_{false};
  std::vector<std::uint64_t> replacements_;  // hashes for WriteCounters
};

}  // namespace akv::gateway
