#include "gateway/placement/router.hpp"

#include <algorithm>
#include <bit>
#include <limits>
#include <utility>
#include <vector>

#include "eviction/lineage.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {

void Router::execute(std::unique_ptr<Request> request) {
  interpret_prefix(*request);
  const auto fanout = std::make_shared<Fanout>(context_, context_.dispatcher.usable_cards(),
                                               request->keyspace, request->session_id);
  request->fanout = fanout.get();
  const std::chrono::nanoseconds timeout = request->timeout;
  fanout->start(run(*fanout, std::move(request)), timeout);
}

std::uint64_t Router::smallest_card_bytes() const {
  const UsableCards cards = context_.dispatcher.usable_cards();
  const SlotMask targets = cards.local_or(cards.writable());
  std::uint64_t smallest = 0;
  for (Slot slot = 0; slot < kSlots; ++slot) {
    const std::uint64_t bytes = contains(targets, slot) ? cards.capacities[slot] : 0;
    if (bytes != 0 && (smallest == 0 || bytes < smallest)) smallest = bytes;
  }
  return smallest;
}

std::uint64_t Router::max_value_bytes() const {
  constexpr auto unlimited = std::numeric_limits<std::uint64_t>::max();
  const UsableCards cards = context_.dispatcher.usable_cards();
  std::uint64_t largest = 0;
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (!contains(cards.mask, slot)) continue;
    if (cards.capacities[slot] == 0) return unlimited;
    largest = std::max(largest, cards.capacities[slot]);
  }
  return largest != 0 ? assured_bytes(largest) : unlimited;
}

// On the wire, `anchor` and `previous` are sent as the last key of the prefix, so move that key to its field.
// A PUT without a prefix gets its prefix from a recent lookup.
void Router::interpret_prefix(Request& request) {
  if ((request.header.status & wire::kAnchored) != 0) {
    request.anchor = request.prefix.back();
    request.prefix.pop_back();
  } else if (request.op == Op::put) {
    if (request.prefix.empty()) request.prefix = lookups_.prefix_of(request);
  } else if (request.op == Op::exists) {
    if (!request.prefix.empty()) request.previous = std::exchange(request.prefix, {}).back();
    if (request.header.status == wire::kPrefixOnly) lookups_.remember(request);
  }
}

// Runs a request: executes its card commands, reports the result, and waits for the release of its buffers.
Task<> Router::run(Fanout& fanout, std::unique_ptr<Request> request) {
  const UsableCards& cards = fanout.cards();
  if (!std::ranges::all_of(request->entries, &Entry::resolved)) {
    const bool delays_copies = cards.local() != 0 || context_.memory != nullptr;
    if (delays_copies) context_.pending_copies.count_request(request->op, 1);
    const bool stores_values = request->op == Op::put && !request->stores_markers();
    if (stores_values && context_.limits.has_max_age()) co_await renewals_.choose(fanout, *request);
    co_await serve(fanout, *request);
    if (delays_copies) context_.pending_copies.count_request(request->op, -1);
  }

  for (Entry& entry : request->entries) {
    if (!entry.resolved()) entry.outcome = fanout.abort_reason().value_or(Outcome::not_found);
    entry.late = entry.late && fanout.has_late_batches();
  }
  if (cards.draining() != 0 && request->op != Op::remove) evacuate_chain(cards, *request);
  if (cards.local() == 0 && std::popcount(cards.writable()) > 1) track_reads(fanout, *request);
  if (request->counted()) count_outcomes(*request, context_.counters);
  if (request->sink != nullptr) request->sink->request_finished(*request);

  if (fanout.has_late_batches()) {
    co_await fanout.released();
    context_.counters.add(Counter::late_releases);
  }
  if (request->sink != nullptr) request->sink->request_released(*request);
}

Task<> Router::serve(Fanout& fanout, Request& request) {
  if (request.is_memory_only()) return backlog_.serve(fanout, request);
  if (request.op == Op::put) return serve_put(fanout, request, copier_, running_puts_);
  if (request.op == Op::get) return serve_get(fanout, request);
  if (request.op == Op::remove) return serve_delete(fanout, request);
  if (request.anchor) return prepare_put(fanout, request);
  return serve_exists(fanout, request);
}

Task<> Router::prepare_put(Fanout& fanout, Request& request) {
  co_await backlog_.wait_until_written(fanout, request);
  co_await serve_anchored_exists(fanout, request, copier_);
}

// Queues a copy of the request's dialog off the draining cards. Lookups and reads also trigger the copy,
// because a turn of an active dialog may be too short to store a block.
void Router::evacuate_chain(const UsableCards& cards, const Request& request) {
  std::vector<kv::EngineKey> keys = request.prefix;
  for (const Entry& entry : request.entries) {
    if (entry.outcome == Outcome::ok) keys.push_back(entry.key);
  }
  // Put the anchor last, because the copy chooses its target card by the last key.
  if (request.anchor) keys.push_back(*request.anchor);
  copier_.evacuate(cards, request.keyspace, std::move(keys));
}

// Counts the reads of each prefix, so that popular prefixes are copied. A client splits a restore into
// several GETs, so the keys of the whole prefix are recorded from the preceding lookup.
void Router::track_reads(const Fanout& fanout, const Request& request) {
  if (request.op == Op::get) {
    // A prefix counts as read when its last key is read. Check every entry, because each KV cache group has
    // its own prefix, and one GET may contain the last keys of several groups.
    for (const Entry& entry : request.entries) {
      const bool is_from_card = entry.outcome == Outcome::ok && entry.source_slot != kMemorySlot;
      if (is_from_card) copier_.count_read(fanout.cards(), request.keyspace, entry);
    }
  }
  if (request.op != Op::exists || request.anchor) return;
  std::vector<kv::EngineKey> found;
  for (const Entry& entry : request.entries) {
    if (entry.outcome == Outcome::ok) found.push_back(entry.key);
  }
  if (found.empty()) return;
  const std::uint64_t last = fanout.hash_of(found.back());
  const std::uint64_t previous = request.previous ? fanout.hash_of(*request.previous) : 0;
  context_.hints.remember_hit(last, std::move(found), previous);
}

}  // namespace akv::gateway
