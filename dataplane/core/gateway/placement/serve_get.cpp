// Serves GET requests. io/get_and_verify.cpp reads and verifies each block.
#include <algorithm>
#include <optional>
#include <utility>
#include <vector>

#include "gateway/io/memory_fill.hpp"
#include "gateway/placement/locate.hpp"
#include "gateway/placement/prefix_refresher.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {
namespace {

bool is_unreadable(Outcome outcome) noexcept {
  return outcome == Outcome::invalid || outcome == Outcome::not_authentic || outcome == Outcome::incomplete;
}

class Get {
 public:
  Get(Fanout& fanout, Request& request)
      : fanout_(fanout),
        request_(request),
        responsive_(fanout.cards().mask),
        tried_(request.entries.size()) {}

  Task<> run() {
    if (request_.uses_memory) co_await read_memory();
    if (fanout_.cards().mask == 0) fanout_.abort(Outcome::no_card);
    apply_hints();
    if (fanout_.cards().local() != 0 && !unlocated_.empty()) co_await read_local_blocks();
    while (!fanout_.aborted()) {
      if (!unlocated_.empty()) co_await locate_blocks();
      if (located_.empty()) break;
      co_await read_blocks();
    }
  }

 private:
  struct Location {
    Slot slot;
    std::uint32_t index;
  };

  // An entry whose pages the kernel has just reclaimed stays pending, and is then read from a card.
  Task<> read_memory() {
    std::vector<kv::EngineKey> found;
    for (std::uint32_t i = 0; i < request_.entries.size(); ++i) {
      const Entry& entry = request_.entries[i];
      auto value = entry.resolved() ? nullptr : fanout_.find_in_memory(entry.key, memory::Tier::Use::read);
      if (value == nullptr) continue;
      request_.add_entry_to(fanout_.batch_for(kMemorySlot, Op::get), i).in_memory = std::move(value);
      found.push_back(entry.key);
    }
    fanout_.context().refresher.refresh_memory_hits(fanout_.cards(), request_.keyspace, found);
    fanout_.submit();
    if (!fanout_.busy()) co_return;
    const CardResult result = co_await fanout_.next_result();
    for (const BatchEntry& read : result.entries) {
      if (read.outcome == Outcome::not_found || read.outcome == Outcome::cancelled) continue;
      request_.take_result(read);
      request_.entries[read.tag].source_slot = kMemorySlot;
    }
  }

  void apply_hints() {
    const UsableCards& cards = fanout_.cards();
    // A lookup gives up on another server's hung card much sooner than a read, which delays the local blocks.
    const SlotMask trusted = cards.local() != 0 ? cards.mask & ~cards.slow_lookups : cards.mask;
    for (std::uint32_t i = 0; i < request_.entries.size(); ++i) {
      const Entry& entry = request_.entries[i];
      if (entry.resolved()) continue;
      std::optional<Slot> slot = cards.only_card();
      if (!slot) slot = fanout_.context().hints.find(fanout_.hash_of(entry.key), trusted);
      if (slot) {
        located_.push_back({*slot, i});
      } else {
        unlocated_.push_back(i);
      }
    }
  }

  // Reads what the local cards have, before a lookup on other servers can use up the request's time.
  Task<> read_local_blocks() {
    const SlotMask local = fanout_.cards().local();
    const std::vector<std::uint32_t> indexes = std::exchange(unlocated_, {});
    std::vector<kv::EngineKey> keys;
    for (const std::uint32_t index : indexes)
      keys.push_back(request_.entries[index].key);
    Lookup lookup(Lookup::Goal::every_key, keys.size(), fanout_.cards().mask);
    lookup.exclude_all(~local);
    co_await locate(fanout_, keys, lookup);

    std::vector<Location> remote;
    for (const Location& hinted : std::exchange(located_, {}))
      (contains(local, hinted.slot) ? located_ : remote).push_back(hinted);
    for (std::size_t i = 0; i < indexes.size(); ++i) {
      if (const auto slot = lookup.holder(i)) {
        located_.push_back({*slot, indexes[i]});
      } else {
        unlocated_.push_back(indexes[i]);
      }
    }
    co_await read_blocks();
    located_ = std::move(remote);
  }

  Task<> locate_blocks() {
    const std::vector<std::uint32_t> indexes = std::exchange(unlocated_, {});
    std::vector<kv::EngineKey> keys;
    Lookup lookup(Lookup::Goal::every_key, indexes.size(), fanout_.cards().mask);
    for (const std::uint32_t index : indexes) {
      lookup.skip(keys.size(), tried_[index] | ~responsive_);
      keys.push_back(request_.entries[index].key);
    }
    // Wait even for slow cards: a GET usually follows a successful lookup, so the keys are probably stored.
    co_await locate(fanout_, keys, lookup, Patience::all_cards);
    if (fanout_.aborted()) co_return;

    responsive_ &= lookup.responsive();
    for (std::size_t i = 0; i < indexes.size(); ++i) {
      Entry& entry = request_.entries[indexes[i]];
      if (const auto slot = lookup.holder(i)) {
        located_.push_back({*slot, indexes[i]});
      } else if (!entry.resolved()) {
        entry.outcome = lookup.all_answered(i) ? Outcome::not_found : Outcome::timeout;
        if (entry.outcome == Outcome::timeout) unanswered_.push_back(indexes[i]);
      }
    }
  }

  // Submits the reads in prompt order, so that a GET that reaches its deadline has read a usable prefix.
  Task<> read_blocks() {
    const SlotMask local = fanout_.cards().local();
    const bool keeps_copies = local != 0 && (request_.header.status & wire::kNoCopy) == 0;
    std::ranges::sort(located_, {}, &Location::index);
    for (const auto& [slot, index] : std::exchange(located_, {})) {
      BatchEntry& read = request_.add_entry_to(fanout_.batch_for(slot, Op::get), index);
      if (keeps_copies && !contains(local, slot)) read.copy = plan_copy(read.key);
      if (request_.uses_memory) read.fill = plan_fill(read.key);
    }
    fanout_.submit();
    while (fanout_.busy())
      record_reads(co_await fanout_.next_result());
    if (!unreadable_.empty()) co_await delete_unreadable();
  }

  // If no lookup has chosen a destination, all copies of a session go to one card, which keeps chains whole.
  [[nodiscard]] std::shared_ptr<ValueCopy> plan_copy(const kv::EngineKey& key) const {
    const UsableCards& cards = fanout_.cards();
    const std::uint64_t hash = fanout_.hash_of(key);
    std::optional<Slot> target = fanout_.context().hints.destination(hash, cards.local());
    if (!target) target = cards.choose(request_.session_id, cards.local());
    return std::make_shared<ValueCopy>(fanout_.context().pending_copies, key, hash, cards.serial(*target));
  }

  [[nodiscard]] std::shared_ptr<MemoryFill> plan_fill(const kv::EngineKey& key) const {
    return std::make_shared<MemoryFill>(*fanout_.context().memory, request_.keyspace->keys.value_key(key));
  }

  void record_reads(const CardResult& result) {
    for (const BatchEntry& read : result.entries) {
      request_.take_result(read);
      request_.entries[read.tag].source_slot = result.slot;
      if (read.outcome == Outcome::ok && !contains(responsive_, result.slot))
        read_unanswered_from(result.slot);
      if (read.outcome == Outcome::ok || read.outcome == Outcome::too_small) continue;
      if (is_unreadable(read.outcome)) unreadable_.push_back({result.slot, read.tag});
      tried_[read.tag] |= mask_of(result.slot);
      const bool buffer_usable = !read.late && read.outcome != Outcome::memory_lost;
      if (buffer_usable && (responsive_ & ~tried_[read.tag]) != 0) unlocated_.push_back(read.tag);
    }
  }

  // Queues reads from the card in `slot` for the entries whose lookup timed out. That card did not answer the
  // lookup but has since returned a block, so it had only stalled. Hash collisions in LocationHints make some
  // blocks of every long prompt need a lookup, so without this retry a short stall would leave a gap in the
  // restore.
  void read_unanswered_from(Slot slot) {
    for (const std::uint32_t index : std::exchange(unanswered_, {}))
      located_.push_back({slot, index});
  }

  // Left in place, an unreadable value would be reported as present and never be stored again.
  Task<> delete_unreadable() {
    for (const Location& value : unreadable_)
      fanout_.batch_for(value.slot, Op::remove).add(request_.entries[value.index].key, value.index);
    unreadable_.clear();
    fanout_.submit();
    while (fanout_.busy()) {
      const CardResult result = co_await fanout_.next_result();
      fanout_.context().counters.add(Counter::invalid_values_removed, result.successes());
    }
  }

  Fanout& fanout_;
  Request& request_;
  SlotMask responsive_;          // the cards that have answered every lookup
  std::vector<SlotMask> tried_;  // for each entry, the cards on which its read failed

  // The entries that need another step.
  std::vector<std::uint32_t> unlocated_;
  std::vector<std::uint32_t> unanswered_;  // not read yet, because their lookup timed out
  std::vector<Location> located_;
  std::vector<Location> unreadable_;
};

}  // namespace

Task<> serve_get(Fanout& fanout, Request& request) {
  Get get(fanout, request);
  co_await get.run();
}

}  // namespace akv::gateway
