#include "gateway/placement/locate.hpp"

#include <algorithm>
#include <bit>
#include <chrono>
#include <optional>
#include <vector>

namespace akv::gateway {
namespace {

// The lookup timeout is divided into consecutive timers. A stall of this worker then uses up only one
// interval, and is not mistaken for a card's timeout.
constexpr int kLookupIntervals = 4;
constexpr std::chrono::nanoseconds kMinLookupInterval = std::chrono::milliseconds(1);
constexpr std::size_t kLongLookupKeys = 1024;
// Limit per worker. Background lookups must leave most of a slow card's queue free for clients' requests.
constexpr std::size_t kMaxBackgroundLookups = 64;

using Keys = std::span<const kv::EngineKey>;

// Returns the number of keys up to and including the last key that LocationHints places on the card in
// `slot`.
std::size_t hinted_keys(const Fanout& fanout, Keys keys, Slot slot) noexcept {
  std::size_t count = keys.size();
  while (count != 0 && !fanout.context().hints.find(fanout.hash_of(keys[count - 1]), mask_of(slot)))
    --count;
  return count;
}

// Returns the cards of other servers, unless the lookup must wait for busy cards. With a local card, skipping
// a busy peer loses at most a hit, and cannot move a dialog.
SlotMask optional_peers(const Fanout& fanout, Patience patience) noexcept {
  const UsableCards& cards = fanout.cards();
  if (cards.local() == 0 || patience == Patience::all_cards || fanout.in_background()) return 0;
  return cards.mask & ~cards.routing->own;
}

void defer_slow_cards(const Fanout& fanout, Keys keys, Lookup& lookup, Patience patience) noexcept {
  const bool patient = patience == Patience::all_cards;
  const SlotMask late =
      optional_peers(fanout, patience) & fanout.cards().congested & fanout.context().late_cards;
  const SlotMask slow = (fanout.cards().slow_lookups | late) & lookup.cards();
  const bool has_faster_source = slow != lookup.cards() || lookup.has_memory_hits();
  for (Slot slot = 0; slot < kSlots && has_faster_source; ++slot) {
    if (contains(slow, slot)) lookup.defer(slot, patient ? keys.size() : hinted_keys(fanout, keys, slot));
  }
  const SlotMask congested =
      patient ? 0 : fanout.cards().congested & lookup.cards() & ~fanout.cards().local();
  for (Slot slot = 0; slot < kSlots && congested != 0 && congested != lookup.cards(); ++slot) {
    if (contains(congested, slot)) lookup.defer_near_end(slot, hinted_keys(fanout, keys, slot));
  }
}

// Returns the timeout of the running round. An unresponsive card may use at most half of the request's
// remaining time, so that the other cards can still be queried. Slow cards are queried last, so they may use
// most of the remaining time, and their timeout grows with their recent lookup latency.
std::chrono::nanoseconds round_timeout(const Fanout& fanout) noexcept {
  const SlotMask queried = fanout.pending_cards();
  std::chrono::nanoseconds latency{0};
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (contains(queried, slot)) latency = std::max(latency, fanout.cards().lookup_latencies[slot]);
  }
  const auto left = fanout.time_left();
  const bool only_slow = (queried & ~fanout.cards().slow_lookups) == 0;
  return std::min<std::chrono::nanoseconds>(fanout.context().limits.lookup_timeout + 3 * latency,
                                            only_slow ? left * 9 / 10 : left / 2);
}

// Cancels the batches of cards that make no progress. A card that is busy but progressing may take until the
// request's deadline, because skipping it would lose hits and move its dialogs to other cards. One of `peers`
// gets that time only if it has a hint for one of the keys, possibly from an earlier round of this lookup.
void time_out_cards(Fanout& fanout, Keys keys, SlotMask peers) {
  SlotMask expired = fanout.pending_cards() & ~fanout.context().dispatcher.usable_cards().progressing;
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (contains(peers & fanout.pending_cards(), slot) && hinted_keys(fanout, keys, slot) == 0)
      expired |= mask_of(slot);
  }
  if (expired != 0) fanout.context().counters.add(Counter::lookup_timeouts);
  fanout.cancel(expired, Outcome::timeout);
}

void record_answers(const Fanout& fanout, const CardResult& result, Lookup& lookup) {
  for (const BatchEntry& entry : result.entries) {
    const bool present = entry.outcome == Outcome::ok;
    if (present || entry.outcome == Outcome::not_found) {
      lookup.record({result.slot, entry.tag}, present);
      if (present && lookup.holder(entry.tag) == result.slot)
        fanout.context().hints.remember(fanout.hash_of(entry.key), result.slot);
    } else if (entry.outcome == Outcome::timeout || entry.outcome == Outcome::deadline) {
      lookup.exclude(result.slot);
    } else if (entry.outcome != Outcome::cancelled) {
      lookup.fail(result.slot);
    }
  }
}

Task<> run_lookup_round(Fanout& fanout, Keys keys, Lookup& lookup, SlotMask peers) {
  fanout.submit();
  const auto interval = round_timeout(fanout) / kLookupIntervals;
  int intervals_left = kLookupIntervals;
  const bool has_other_sources = std::popcount(lookup.cards()) > 1 || lookup.has_memory_hits();
  if (fanout.busy() && has_other_sources) fanout.set_alarm(interval);

  while (fanout.busy()) {
    const std::optional<CardResult> result = co_await fanout.next_result_or_alarm();
    if (result) {
      record_answers(fanout, *result, lookup);
      if (lookup.round_satisfied()) fanout.cancel(~lookup.still_awaited(), Outcome::cancelled);
    } else if (--intervals_left > 0) {
      fanout.set_alarm(interval);
    } else {
      time_out_cards(fanout, keys, peers);
      if (fanout.pending_cards() != 0) fanout.set_alarm(std::max(interval, kMinLookupInterval));
    }
  }
}

// Queries the skipped slow and congested cards, and the `peers` that timed out, for the first missing key,
// which another gateway may have stored on one of them. A hit is recorded in LocationHints, so that the next
// lookup waits for that card.
void ask_slow_cards_in_background(const Fanout& fanout, Keys keys, const Lookup& lookup, SlotMask peers) {
  const PlacementContext& context = fanout.context();
  const SlotMask deferred = fanout.cards().slow_lookups | fanout.cards().congested;
  const SlotMask timed_out = peers & ~lookup.responsive() & ~lookup.failed();
  const SlotMask skipped = (deferred & lookup.responsive()) | timed_out;
  if (skipped == 0) return;
  const std::size_t missing = lookup.prefix_length();
  if (missing == keys.size()) return;
  const SlotMask unasked = skipped & ~lookup.answered(missing);
  const TimePoint due = context.reactor.now() + context.limits.lookup_timeout;
  for (Slot slot = 0; slot < kSlots && context.background_lookups < kMaxBackgroundLookups; ++slot) {
    if (!contains(unasked, slot)) continue;
    const auto batch = fanout.make_batch(Op::exists);
    batch->add(keys[missing], 0);
    batch->on_finished = [&context, slot, due, hash = fanout.hash_of(keys[missing])](const Batch& done) {
      --context.background_lookups;
      context.late_cards &= ~mask_of(slot);
      if (context.reactor.now() > due) context.late_cards |= mask_of(slot);
      if (done.entries.front().outcome == Outcome::ok) context.hints.remember(hash, slot);
    };
    ++context.background_lookups;
    context.dispatcher.submit(fanout.cards().serial(slot), batch);
  }
}

}  // namespace

Task<> locate(Fanout& fanout, Keys keys, Lookup& lookup, Patience patience) {
  const bool long_lookup = !fanout.in_background() && keys.size() >= kLongLookupKeys;
  const SlotMask peers = optional_peers(fanout, patience) & lookup.responsive();
  lookup.prefer(fanout.cards().local());
  defer_slow_cards(fanout, keys, lookup, patience);
  while (!fanout.aborted()) {
    const std::vector<Lookup::Query> queries = lookup.next_round();
    if (queries.empty()) {
      ask_slow_cards_in_background(fanout, keys, lookup, peers);
      co_return;
    }
    for (const Lookup::Query& query : queries) {
      Batch& batch = fanout.batch_for(query.slot, Op::exists);
      batch.add(keys[query.index], query.index);
      batch.long_lookup = long_lookup;
    }
    co_await run_lookup_round(fanout, keys, lookup, peers);
  }
}

// Starts with the card of the last key that has a location hint, because a card that has a key most likely
// also has the earlier keys. If there are local cards, only they qualify, so that no other server can delay
// the local prefix.
Lookup plan_chain_lookup(const Fanout& fanout, Keys chain, Lookup::Goal goal) {
  const SlotMask cards = fanout.cards().mask;
  std::optional<Slot> likely;
  for (std::size_t i = chain.size(); !likely && i-- > 0;)
    likely = fanout.context().hints.find(fanout.hash_of(chain[i]), fanout.cards().local_or(cards));
  return {goal, chain.size(), cards, likely};
}

Task<Slot> locate_anchor(Fanout& fanout, kv::EngineKey anchor) {
  const UsableCards& cards = fanout.cards();
  const std::uint64_t hash = fanout.hash_of(anchor);
  const SlotMask writable = cards.local_or(cards.writable());
  if (std::has_single_bit(writable)) co_return cards.choose(hash, writable);

  Lookup lookup(Lookup::Goal::prefix, 1, writable, fanout.context().hints.find(hash, writable));
  co_await locate(fanout, Keys(&anchor, 1), lookup);
  const std::optional<Slot> holder = lookup.holder(0);
  co_return holder ? *holder : cards.choose(hash, cards.candidates(lookup));
}

}  // namespace akv::gateway
