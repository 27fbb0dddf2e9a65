// The effect of a PUT or DELETE on the memory tier (docs/internals/architecture.md).
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "gateway/io/memory_fill.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/request.hpp"

namespace akv::gateway {

// Create the object before the request sends a command to a card, and call finish() after the cards' replies.
//
// A request that may change a key's value invalidates the key before and after the cards' commands. After
// the reply, the tier therefore cannot have the old value, not even from a slow GET that overlapped with the
// request.
class MemoryWrite {
 public:
  MemoryWrite(Fanout& fanout, Request& request);

  // Adds a batch to the next round that copies the values of a PUT for the tier. Later calls add nothing.
  void add_to_round();
  // Adds the copied values to the tier. A value that can change is added only if a card has stored it.
  Task<> finish(bool counts_skipped = true);
  // After finish(), the index of the first entry that the tier had no memory for, or the number of entries.
  [[nodiscard]] std::size_t first_skipped() const noexcept;

 private:
  struct Write {
    std::uint32_t index;  // of the request's entry
    kv::CardKey key;
    std::shared_ptr<MemoryFill> fill;  // null if the tier does not get the value
  };

  Fanout& fanout_;
  Request& request_;
  memory::Tier* tier_;
  bool may_change_values_;
  std::vector<Write> writes_;
  bool is_copying_{false};
};

}  // namespace akv::gateway
