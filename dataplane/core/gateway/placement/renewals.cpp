#include "gateway/placement/renewals.hpp"

#include <algorithm>

#include "gateway/placement/locate.hpp"

namespace akv::gateway {
namespace {

// Returns the index of the first entry that is absent or follows an absent key, or the number of entries.
Task<std::size_t> find_gap(Fanout& fanout, const Request& put) {
  const std::vector<kv::EngineKey> chain = put.chain();
  Lookup lookup = plan_chain_lookup(fanout, chain, Lookup::Goal::prefix);
  lookup.exclude_all(~fanout.cards().local_or(fanout.cards().mask));
  co_await locate(fanout, chain, lookup);
  co_return std::max(lookup.prefix_length(), put.prefix.size()) - put.prefix.size();
}

}  // namespace

Task<> Renewals::choose(Fanout& fanout, Request& put) {
  // A connector sends only what follows its hit. The chain of such a PUT need not reach back to the gap.
  if (put.anchor || put.is_memory_only() || (put.header.status & wire::kTrailing) != 0) {
    put.first_renewed = 0;
    co_return;
  }
  ends_.resize(kCells);
  const std::size_t gap = continues_renewal(fanout, put) ? 0 : co_await find_gap(fanout, put);
  // The frames of one call run concurrently, so an earlier frame may have filled the gap during the lookup.
  put.first_renewed = continues_renewal(fanout, put) ? 0 : gap;
  if (!put.renews(put.entries.size() - 1)) co_return;
  const std::uint64_t end = fanout.hash_of(put.entries.back().key);
  ends_[end % kCells] = end;
}

bool Renewals::continues_renewal(const Fanout& fanout, const Request& put) noexcept {
  if (put.prefix.empty()) return false;
  const std::uint64_t parent = fanout.hash_of(put.prefix.back());
  if (ends_[parent % kCells] != parent) return false;
  ends_[parent % kCells] = 0;
  return true;
}

}  // namespace akv::gateway
