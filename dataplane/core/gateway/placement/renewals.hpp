// Chooses the values of a PUT that get a new age (docs/internals/architecture.md#renewal).
//
// Each turn of a dialog has its own age. When the first turn's blocks expire, the client computes all blocks
// again. If the later ones kept their age, they would expire turn by turn, and each would cost a recompute.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "base/task.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/request.hpp"

namespace akv::gateway {

// Each worker has its own Renewals. Not thread-safe.
class Renewals {
 public:
  // Sets Request::first_renewed of a client's PUT. Call it only if the gateway has a maximum age. Only a PUT
  // that waits for a card anyway may wait for a lookup here.
  Task<> choose(Fanout& fanout, Request& put);

 private:
  static constexpr std::size_t kCells = std::size_t{1} << 14U;

  // Returns true, once, if the PUT continues a PUT that renewed its last value.
  [[nodiscard]] bool continues_renewal(const Fanout& fanout, const Request& put) noexcept;

  // The placement_hash() of the last key of each such PUT. Collisions overwrite entries.
  std::vector<std::uint64_t> ends_;
};

}  // namespace akv::gateway
