// Serves DELETE requests.
#include <vector>

#include "gateway/placement/memory_write.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {

Task<> serve_delete(Fanout& fanout, Request& request) {
  const UsableCards& cards = fanout.cards();
  WriteCounters& write_counters = fanout.context().write_counters;
  MemoryWrite memory(fanout, request);

  // Mark the keys as being deleted, so that a concurrent copy between cards does not recreate them.
  std::vector<std::uint64_t> deletions;
  for (const Entry& entry : request.entries) {
    deletions.push_back(write_counters.deletion_hash(entry.key));
    write_counters.begin_write(deletions.back());
  }

  const bool all_usable = cards.mask != 0 && (cards.routing->planned & ~cards.mask) == 0;
  for (std::uint32_t i = 0; i < request.entries.size(); ++i) {
    request.entries[i].outcome = all_usable ? Outcome::ok : Outcome::no_card;
    for (Slot slot = 0; slot < kSlots; ++slot) {
      if (contains(cards.mask, slot)) request.add_entry_to(fanout.batch_for(slot, Op::remove), i);
    }
  }
  fanout.submit();
  while (fanout.busy()) {
    const CardResult result = co_await fanout.next_result();
    for (const BatchEntry& entry : result.entries) {
      if (entry.outcome != Outcome::ok) request.take_result(entry);
    }
  }

  for (const std::uint64_t hash : deletions)
    write_counters.end_write(hash);
  co_await memory.finish();
}

}  // namespace akv::gateway
