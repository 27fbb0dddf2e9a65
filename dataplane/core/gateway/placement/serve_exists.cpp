// Serves EXISTS requests, with or without Request::anchor.
#include <array>
#include <bit>
#include <optional>
#include <vector>

#include "gateway/placement/locate.hpp"
#include "gateway/placement/prefix_refresher.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {
namespace {

// Classifies the miss of key `index`. There is no directory of keys, so a key counts as absent only if every
// card of the plan has reported it absent.
wire::MissReason miss_reason(const Fanout& fanout, const Lookup& lookup, std::size_t index) noexcept {
  using wire::MissReason;
  const UsableCards& cards = fanout.cards();
  const SlotMask unanswered = cards.routing->planned & ~lookup.answered(index);
  if (cards.mask == 0) return MissReason::lookup_unavailable;
  if (unanswered == 0) return MissReason::lookup_absent;
  const SlotMask working = unanswered & cards.mask & ~lookup.failed();
  if (working == 0) return MissReason::lookup_unavailable;
  const SlotMask spared = cards.congested & lookup.responsive();
  const bool declined = !fanout.aborted() && (working & ~spared) == 0;
  return declined ? MissReason::lookup_declined : MissReason::lookup_timeout;
}

// Adds each block that was found to its card's hit counter. A block with several copies counts for the card
// that answered first.
void count_hits_by_card(const Fanout& fanout, const Request& request, const Lookup& lookup) {
  std::array<std::uint32_t, kSlots> hits{};
  for (std::size_t i = 0; i < request.entries.size(); ++i) {
    if (request.entries[i].outcome != Outcome::ok) continue;
    if (const auto slot = lookup.holder(i)) ++hits[*slot];
  }
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (hits[slot] != 0)
      fanout.context().dispatcher.count_prompt_hits(fanout.cards().serial(slot), hits[slot]);
  }
}

// Sets the fields of the reply that tell the client from which cards it would read the keys that were found.
void report_cards(const UsableCards& cards, Request& request, const Lookup& lookup) {
  const SlotMask local = cards.local();
  auto last_local = static_cast<Slot>(std::countr_zero(local));
  std::optional<Slot> last_other;
  for (std::size_t i = 0; i < request.entries.size(); ++i) {
    if (request.entries[i].outcome != Outcome::ok) continue;
    const std::optional<Slot> holder = lookup.holder(i);
    if (!holder) {
      if (request.memory_keys) request.memory_keys->push_back(i);
      if (local != 0) request.own_keys.push_back(i);
    } else if (contains(local, *holder)) {
      last_local = *holder;
      request.own_keys.push_back(i);
    } else {
      last_other = holder;
    }
  }
  if (local != 0) request.own_card_id = card_id(cards.serial(last_local));
  if (!request.own_keys.empty()) request.card_id = request.own_card_id;
  if (last_other) request.card_id = card_id(cards.serial(*last_other));
}

// Chooses one of several local cards for the keys of a hit that only other servers have: the card of the
// preceding local key. A GET could not keep the dialog together, because a GET names no prefix.
void choose_destination(const Fanout& fanout, const Request& request, const Lookup& lookup) {
  const SlotMask local = fanout.cards().local();
  LocationHints& hints = fanout.context().hints;
  const std::uint64_t first = fanout.hash_of(request.previous.value_or(request.entries.front().key));
  Slot destination = hints.destination(first, local).value_or(fanout.cards().choose(first, local));
  for (std::size_t i = 0; i < request.entries.size(); ++i) {
    if (lookup.is_in_memory(i)) continue;
    const std::optional<Slot> holder = lookup.holder(i);
    if (!holder) break;
    if (contains(local, *holder)) {
      destination = *holder;
    } else {
      hints.remember_destination(fanout.hash_of(request.entries[i].key), destination);
    }
  }
}

// The cards are not asked for the keys that the memory tier has, and so must be told of their use.
void look_up_in_memory(const Fanout& fanout, const Request& request, Lookup& lookup) {
  std::vector<kv::EngineKey> used;
  for (std::size_t i = 0; i < request.entries.size(); ++i) {
    const kv::EngineKey& key = request.entries[i].key;
    const auto value = fanout.find_in_memory(key, memory::Tier::Use::lookup);
    if (value == nullptr) continue;
    lookup.found_in_memory(i);
    // As on a card, only a read counts as a use of a trailing value.
    if ((value->envelope.link.flags & kv::kTrailingFlag) == 0) used.push_back(key);
  }
  fanout.context().refresher.refresh_memory_hits(fanout.cards(), request.keyspace, used);
}

}  // namespace

Task<> serve_exists(Fanout& fanout, Request& request) {
  const bool prefix_only = request.header.status == wire::kPrefixOnly;
  const std::vector<kv::EngineKey> keys = request.chain();
  Lookup lookup =
      plan_chain_lookup(fanout, keys, prefix_only ? Lookup::Goal::prefix : Lookup::Goal::every_key);
  if (request.uses_memory) look_up_in_memory(fanout, request, lookup);
  co_await locate(fanout, keys, lookup);
  if (std::popcount(fanout.cards().local()) > 1) choose_destination(fanout, request, lookup);

  // Use the answers that have arrived, even if the lookup was aborted.
  const std::size_t found = lookup.prefix_length();
  if (found < keys.size()) request.miss_reason = miss_reason(fanout, lookup, found);
  for (std::size_t i = 0; i < keys.size(); ++i) {
    Entry& entry = request.entries[i];
    const bool is_reported = !prefix_only || i <= found;
    if (is_reported && (lookup.holder(i) || lookup.is_in_memory(i))) {
      entry.outcome = Outcome::ok;
    } else if (fanout.cards().mask == 0) {
      entry.outcome = Outcome::no_card;
    } else if (!is_reported) {
      entry.outcome = Outcome::not_found;
    } else {
      entry.outcome = lookup.all_answered(i) ? Outcome::not_found : Outcome::timeout;
    }
  }
  report_cards(fanout.cards(), request, lookup);
  if (request.prompt_lookup && request.sink != nullptr) count_hits_by_card(fanout, request, lookup);
}

Task<> serve_anchored_exists(Fanout& fanout, Request& request, PrefixCopier& copier) {
  const UsableCards& cards = fanout.cards();
  LocationHints& hints = fanout.context().hints;
  std::vector<Entry>& entries = request.entries;
  if (!request.anchor || cards.writable() == 0) {
    fanout.abort(Outcome::no_card);
    co_return;
  }
  const Slot target = co_await locate_anchor(fanout, *request.anchor);

  const std::vector<kv::EngineKey> keys = request.chain();
  Lookup on_target(Lookup::Goal::every_key, entries.size(), cards.mask, target);
  for (std::size_t i = 0; i < entries.size(); ++i)
    on_target.skip(i, ~mask_of(target));
  co_await locate(fanout, keys, on_target);
  if (fanout.aborted()) co_return;
  // If the anchor's card did not answer, the card id stays 0. This signals to the client that keys reported
  // as absent may in fact be stored.
  if (contains(on_target.responsive(), target)) request.card_id = card_id(cards.serial(target));
  if (cards.local() != 0) request.own_card_id = request.card_id;

  // Search the other cards for the missing keys. A recurrent or sliding-window layer stores few of its keys,
  // so absent keys are recorded in the hints, and are not searched for again on every turn of the dialog.
  Lookup elsewhere(Lookup::Goal::every_key, entries.size(), cards.mask);
  for (std::size_t i = 0; i < entries.size(); ++i) {
    if (on_target.holders(i) != 0) entries[i].outcome = Outcome::ok;
    const bool settled = entries[i].resolved() || hints.was_absent(fanout.hash_of(entries[i].key));
    elsewhere.skip(i, settled ? cards.mask : mask_of(target));
  }
  // If the anchor's card already has the first key, do not wait for congested cards.
  if (entries.front().outcome == Outcome::ok) elsewhere.exclude_all(cards.congested);
  // Report the values of other servers as absent, so that the client stores them on the local card.
  elsewhere.exclude_all(~cards.local_or(cards.mask));
  co_await locate(fanout, keys, elsewhere);
  if (fanout.aborted()) co_return;

  std::vector<SlotMask> holders;
  for (std::size_t i = 0; i < entries.size(); ++i) {
    holders.push_back(elsewhere.holders(i));
    if (holders[i] != 0) entries[i].outcome = Outcome::ok;
    if (entries[i].outcome == Outcome::ok && cards.local() != 0) request.own_keys.push_back(i);
    if (!entries[i].resolved() && elsewhere.all_answered(i))
      hints.remember_absent(fanout.hash_of(entries[i].key));
  }
  // The block size is unknown, so start with one page. The copy's first read reports the real size.
  copier.copy_missing(cards, request, holders, target, arena::kGranuleBytes);
}

}  // namespace akv::gateway
