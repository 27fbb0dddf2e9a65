// Base class of the router's operations.
#pragma once

#include <algorithm>
#include <bit>
#include <functional>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "gateway/placement/operation.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/request.hpp"

namespace akv::gateway {

// An operation on behalf of a client request.
class RequestOperation : public Operation {
 public:
  RequestOperation(const PlacementContext& context, PrefixCopier& copier,
                   const std::shared_ptr<Request>& request)
      : Operation(context, context.dispatcher.usable_cards(), request->keyspace, request->session_id),
        copier_(copier),
        request_(request) {}

  void start() {
    request_->operation = weak_from_this();
    if (cards().mask == 0 || std::ranges::all_of(entries(), &Entry::resolved)) return abort(Outcome::no_card);
    set_timeout(request_->timeout);
    run();
  }

 protected:
  virtual void run() = 0;

  void on_finished(std::optional<Outcome> abort_reason) override {
    for (Entry& entry : entries()) {
      if (!entry.resolved()) entry.outcome = abort_reason.value_or(Outcome::not_found);
      entry.late = entry.late && has_late_batches();
    }
    if (cards().draining() != 0 && request_->op != Op::remove) evacuate_chain();
    if (std::popcount(cards().writable()) > 1) track_reads();
    if (request_->counted()) count_outcomes(*request_, context().counters);
    if (request_->sink != nullptr) request_->sink->request_finished(*request_);
    if (request_->sink != nullptr && !has_late_batches()) request_->sink->request_released(*request_);
  }

  void on_released() override {
    context().counters.add(Counter::late_releases);
    if (request_->sink != nullptr) request_->sink->request_released(*request_);
  }

  [[nodiscard]] const Request& request() const noexcept { return *request_; }
  [[nodiscard]] std::vector<Entry>& entries() const noexcept { return request_->entries; }

  [[nodiscard]] std::optional<Slot> only_card() const noexcept {
    if (!std::has_single_bit(cards().mask)) return std::nullopt;
    return static_cast<Slot>(std::countr_zero(cards().mask));
  }

  // The request's prefix followed by its own keys.
  [[nodiscard]] std::vector<kv::EngineKey> chain() const {
    std::vector<kv::EngineKey> keys = request_->prefix;
    keys.reserve(chain_length());
    for (const Entry& entry : entries())
      keys.push_back(entry.key);
    return keys;
  }
  [[nodiscard]] std::size_t chain_length() const noexcept {
    return request().prefix.size() + entries().size();
  }
  [[nodiscard]] const kv::EngineKey& chain_key(std::size_t index) const noexcept {
    const auto& prefix = request().prefix;
    return index < prefix.size() ? prefix[index] : entries()[index - prefix.size()].key;
  }

  void look_up_chain(Lookup::Goal goal, Step next) {
    std::vector<kv::EngineKey> keys = chain();
    Lookup plan(goal, keys.size(), cards().mask, likely_card(keys));
    run_lookup(std::move(keys), std::move(plan), std::move(next));
  }

  [[nodiscard]] Slot choose(const kv::EngineKey& key, SlotMask candidates) const noexcept {
    return choose_card(hash_of(key), candidates, *cards().routing, cards().capacities);
  }
  // The writable cards that answered the last lookup, or all of them if none did.
  [[nodiscard]] SlotMask candidates() const noexcept {
    const SlotMask responsive = lookup().responsive() & cards().writable();
    return responsive != 0 ? responsive : cards().writable();
  }

  // Calls `next` with a writable card that has the anchor. Without one, all gateways choose the same card.
  void find_anchor(const kv::EngineKey& anchor, std::function<void(Slot)> next) {
    const SlotMask writable = cards().writable();
    if (writable == 0) return abort(Outcome::no_card);
    if (std::has_single_bit(writable)) return next(choose(anchor, writable));
    run_lookup({anchor},
               Lookup(Lookup::Goal::prefix, 1, writable, context().hints.find(hash_of(anchor), writable)),
               [this, anchor, next = std::move(next)] {
                 const auto holder = lookup().holder(0);
                 next(holder ? *holder : choose(anchor, candidates()));
               });
  }

  // Queues a copy to `target` of the keys that were found only on other cards, given each key's holders.
  void copy_to(Slot target, std::span<const SlotMask> holders, std::size_t block_bytes) {
    CopyJob job{.cards = cards(),
                .keyspace = request().keyspace,
                .target = target,
                .keys = {},
                .sources = {},
                .block_bytes = block_bytes};
    for (std::size_t i = 0; i < holders.size(); ++i) {
      if (holders[i] == 0 || contains(holders[i], target)) continue;
      job.keys.push_back(chain_key(i));
      job.sources.push_back(static_cast<Slot>(std::countr_zero(holders[i])));
    }
    copier_.add(std::move(job));
  }

  // Adds an entry of the request to the next round.
  BatchEntry& send_to(Slot slot, std::uint32_t index) {
    const Entry& entry = entries()[index];
    BatchEntry& added = batch_for(slot, request_->op).add(entry.key, index);
    added.buffer = entry.buffer;
    added.region = entry.region;
    added.headroom = entry.headroom;
    return added;
  }

  void copy_result(const BatchEntry& result) { entries()[result.tag] = static_cast<const Entry&>(result); }
  void report_card(Slot slot) noexcept { request_->card_id = card_id(*cards().routing->routable[slot]); }
  void report_miss(wire::MissReason reason) noexcept { request_->miss_reason = reason; }

 private:
  // Clients read in pieces, so only the lookup before a restore shows the whole of it.
  void track_reads() {
    const auto found = [](const Entry& entry) { return entry.outcome == Outcome::ok; };
    if (request_->op == Op::get) {
      // One GET may span several KV groups, each with a hit of its own.
      for (const Entry& entry : entries()) {
        if (found(entry)) copier_.count_read(cards(), request_->keyspace, entry);
      }
    }
    if (request_->op != Op::exists || request_->anchor) return;
    const auto last = std::find_if(entries().rbegin(), entries().rend(), found);
    if (last == entries().rend()) return;
    std::vector<kv::EngineKey> keys;
    for (const Entry& entry : entries()) {
      if (found(entry)) keys.push_back(entry.key);
    }
    const auto& previous = request_->previous;
    context().hints.remember_hit(hash_of(last->key), std::move(keys), previous ? hash_of(*previous) : 0);
  }

  // Any request shows that its dialog is active, including a turn too short to store a block.
  void evacuate_chain() {
    std::vector<kv::EngineKey> keys = request_->prefix;
    for (const Entry& entry : entries()) {
      if (entry.outcome == Outcome::ok) keys.push_back(entry.key);
    }
    if (request_->anchor) keys.push_back(*request_->anchor);  // The last key selects the new card.
    copier_.evacuate(cards(), request_->keyspace, std::move(keys));
  }

  PrefixCopier& copier_;
  std::shared_ptr<Request> request_;
};

}  // namespace akv::gateway
