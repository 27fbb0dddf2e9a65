#include "gateway/placement/router.hpp"

#include <algorithm>
#include <array>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "gateway/placement/prefix_refresher.hpp"
#include "gateway/placement/request_operation.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {

namespace {

class ExistsOperation final : public RequestOperation {
 public:
  using RequestOperation::RequestOperation;

 private:
  [[nodiscard]] bool prefix_only() const noexcept { return request().header.status == wire::kPrefixOnly; }

  void run() override {
    look_up_chain(prefix_only() ? Lookup::Goal::prefix : Lookup::Goal::every_key, [this] { finish(); });
  }

  void on_located(const BatchEntry& result) override { copy_result(result); }

  void on_finished(std::optional<Outcome> abort_reason) override {
    if (const std::size_t found = lookup().prefix_length(); found < entries().size())
      report_miss(miss_reason(found, abort_reason.has_value()));
    bool past_prefix = false;
    std::optional<Slot> last_holder;
    for (std::size_t i = 0; i < entries().size(); ++i) {
      Entry& entry = entries()[i];
      if (past_prefix) {
        entry.outcome = Outcome::not_found;
      } else if (!entry.resolved() && cards().mask != 0) {
        entry.outcome = lookup().all_answered(i) ? Outcome::not_found : Outcome::timeout;
        past_prefix = prefix_only();
      }
      if (entry.outcome == Outcome::ok) last_holder = lookup().holder(i);
    }
    if (last_holder) report_card(*last_holder);
    if (request().prompt_lookup && request().sink != nullptr) credit_cards();
    RequestOperation::on_finished(abort_reason);
  }

  // There is no directory, so a key is known to be absent only if every card of the plan has said so.
  [[nodiscard]] wire::MissReason miss_reason(std::size_t index, bool aborted) const noexcept {
    using wire::MissReason;
    if (cards().mask == 0) return MissReason::lookup_unavailable;
    const SlotMask unanswered = cards().routing->planned & ~lookup().answered(index);
    if (unanswered == 0) return MissReason::lookup_absent;
    const SlotMask working = unanswered & cards().mask & ~lookup_failures();
    if (working == 0) return MissReason::lookup_unavailable;
    const SlotMask spared = cards().congested & lookup().responsive();
    return !aborted && (working & ~spared) == 0 ? MissReason::lookup_declined : MissReason::lookup_timeout;
  }

  // A block with several copies counts for the card that answered first.
  void credit_cards() {
    std::array<std::uint32_t, kSlots> hits{};
    for (std::size_t i = 0; i < entries().size(); ++i) {
      if (entries()[i].outcome != Outcome::ok) continue;
      if (const auto slot = lookup().holder(i)) ++hits[*slot];
    }
    for (Slot slot = 0; slot < kSlots; ++slot) {
      if (hits[slot] != 0)
        context().dispatcher.count_prompt_hits(*cards().routing->routable[slot], hits[slot]);
    }
  }
};

// An anchored EXISTS. Keys that the anchor's card lacks and another card has are copied to the anchor's card.
class GatherOperation final : public RequestOperation {
 public:
  using RequestOperation::RequestOperation;

 private:
  void run() override {
    if (const auto& anchor = request().anchor) find_anchor(*anchor, [this](Slot target) { scan(target); });
  }

  void scan(Slot target) {
    Lookup plan(Lookup::Goal::every_key, entries().size(), cards().mask, target);
    for (std::size_t i = 0; i < entries().size(); ++i)
      plan.skip(i, ~mask_of(target));
    run_lookup(chain(), std::move(plan), [this, target] { search_other_cards(target); });
  }

  // Most keys of a sparse part were never stored. Each is searched for once, not on every turn of the dialog.
  void search_other_cards(Slot target) {
    // Without a card id, the client knows that keys reported as absent may be stored.
    if (contains(lookup().responsive(), target)) report_card(target);
    Lookup plan(Lookup::Goal::every_key, entries().size(), cards().mask);
    for (std::size_t i = 0; i < entries().size(); ++i) {
      Entry& entry = entries()[i];
      if (lookup().holders(i) != 0) entry.outcome = Outcome::ok;
      const bool settled = entry.resolved() || context().hints.was_absent(hash_of(entry.key));
      plan.skip(i, settled ? cards().mask : mask_of(target));
    }
    // A dialog that already has blocks on its card does not wait for a congested one.
    if (entries().front().outcome == Outcome::ok) plan.exclude_all(cards().congested);
    run_lookup(chain(), std::move(plan), [this, target] {
      std::vector<SlotMask> holders;
      for (std::size_t i = 0; i < entries().size(); ++i) {
        Entry& entry = entries()[i];
        holders.push_back(lookup().holders(i));
        if (holders[i] != 0) entry.outcome = Outcome::ok;
        if (!entry.resolved() && lookup().all_answered(i))
          context().hints.remember_absent(hash_of(entry.key));
      }
      copy_to(target, holders, arena::kGranuleBytes);  // The first read reports the real block size.
      finish();
    });
  }
};

// Reads each block from its hinted card. Blocks without a hint, and blocks whose read fails, are looked up
// on the cards not tried yet.
class GetOperation final : public RequestOperation {
 public:
  using RequestOperation::RequestOperation;

 private:
  struct Location {
    Slot slot;
    std::uint32_t index;
  };

  // A GET usually follows a lookup that found its keys.
  [[nodiscard]] bool expects_keys() const noexcept override { return true; }

  void run() override {
    responsive_ = cards().mask;
    tried_.resize(entries().size());
    for (std::uint32_t i = 0; i < entries().size(); ++i) {
      if (entries()[i].resolved()) continue;
      const auto slot =
          only_card() ? only_card() : context().hints.find(hash_of(entries()[i].key), cards().mask);
      if (slot) {
        located_.push_back({*slot, i});
      } else {
        unlocated_.push_back(i);
      }
    }
    locate();
  }

  void locate() {
    if (unlocated_.empty()) return read();
    std::vector<kv::EngineKey> keys;
    Lookup plan(Lookup::Goal::every_key, unlocated_.size(), cards().mask);
    for (const std::uint32_t index : unlocated_) {
      plan.skip(keys.size(), tried_[index] | ~responsive_);
      keys.push_back(entries()[index].key);
    }
    run_lookup(std::move(keys), std::move(plan), [this] {
      responsive_ &= lookup().responsive();
      for (std::size_t i = 0; i < unlocated_.size(); ++i) {
        Entry& entry = entries()[unlocated_[i]];
        if (const auto slot = lookup().holder(i)) {
          located_.push_back({*slot, unlocated_[i]});
        } else if (!entry.resolved()) {
          entry.outcome = lookup().all_answered(i) ? Outcome::not_found : Outcome::timeout;
          if (entry.outcome == Outcome::timeout) unanswered_.push_back(unlocated_[i]);
        }
      }
      unlocated_.clear();
      read();
    });
  }

  void read() {
    if (located_.empty()) return finish();
    // In prompt order, so that a GET cut short by its deadline has read a usable prefix.
    std::ranges::sort(located_, {}, &Location::index);
    for (const auto& [slot, index] : std::exchange(located_, {}))
      send_to(slot, index);
    run_round([this](Slot slot, const Batch& batch) { record_reads(slot, batch); },
              [this] { remove_invalid(); });
  }

  void record_reads(Slot slot, const Batch& batch) {
    for (const BatchEntry& result : batch.entries) {
      copy_result(result);
      if (result.outcome == Outcome::ok && !contains(responsive_, slot)) read_unanswered_from(slot);
      if (result.outcome == Outcome::ok || result.outcome == Outcome::too_small) continue;
      const bool invalid = result.outcome == Outcome::invalid || result.outcome == Outcome::not_authentic ||
                           result.outcome == Outcome::incomplete;
      if (invalid) invalid_.push_back({slot, result.tag});
      tried_[result.tag] |= mask_of(slot);
      const bool buffer_usable = !result.late && result.outcome != Outcome::memory_lost;
      if (buffer_usable && (responsive_ & ~tried_[result.tag]) != 0) unlocated_.push_back(result.tag);
    }
  }

  // A card that missed the lookup but delivers other blocks had only stalled. Some hints of every long prompt
  // collide, so without this a short stall would leave a hole in its restore.
  void read_unanswered_from(Slot slot) {
    for (const std::uint32_t index : std::exchange(unanswered_, {}))
      located_.push_back({slot, index});
  }

  // Left in place, an unreadable value would be reported as present and never be stored again.
  void remove_invalid() {
    for (const auto& [slot, index] : std::exchange(invalid_, {}))
      batch_for(slot, Op::remove).add(entries()[index].key, index);
    const auto count_removed = [this](Slot, const Batch& batch) {
      const auto removed = std::ranges::count(batch.entries, Outcome::ok, &Entry::outcome);
      context().counters.add(Counter::invalid_values_removed, static_cast<std::uint64_t>(removed));
    };
    run_round(count_removed, [this] { locate(); });
  }

  SlotMask responsive_{0};
  std::vector<SlotMask> tried_;  // per entry
  std::vector<std::uint32_t> unlocated_;
  std::vector<std::uint32_t> unanswered_;  // not read yet, because their lookup timed out
  std::vector<Location> located_;
  std::vector<Location> invalid_;
};

// Any card may have a copy, so a key is gone only if every planned card confirms it.
class DeleteOperation final : public RequestOperation {
 public:
  using RequestOperation::RequestOperation;

 private:
  void run() override {
    const bool all_usable = (cards().routing->planned & ~cards().mask) == 0;
    for (std::uint32_t i = 0; i < entries().size(); ++i) {
      entries()[i].outcome = all_usable ? Outcome::ok : Outcome::no_card;
      deletion_hashes_.push_back(context().write_counters.deletion_hash(entries()[i].key));
      context().write_counters.begin_write(deletion_hashes_.back());
      for (Slot slot = 0; slot < kSlots; ++slot) {
        if (contains(cards().mask, slot)) send_to(slot, i);
      }
    }
    const auto record_failures = [this](Slot, const Batch& batch) {
      for (const BatchEntry& result : batch.entries) {
        if (result.outcome != Outcome::ok) copy_result(result);
      }
    };
    run_round(record_failures, [this] { finish(); });
  }

  void on_finished(std::optional<Outcome> abort_reason) override {
    for (const std::uint64_t hash : deletion_hashes_)
      context().write_counters.end_write(hash);
    RequestOperation::on_finished(abort_reason);
  }

  std::vector<std::uint64_t> deletion_hashes_;  // marked as being written, for prefix copies to see
};

}  // namespace

// The life of a request, from its start to the release of its buffers.
Task<> Router::run(Fanout& fanout, std::shared_ptr<Request> request) {
  const bool has_work = !std::ranges::all_of(request->entries, &Entry::resolved);
  if (fanout.cards().mask != 0 && has_work) {
    co_await serve_put(fanout, *request, copier_, running_puts_);
  } else {
    fanout.abort(Outcome::no_card);
  }
  for (Entry& entry : request->entries) {
    if (!entry.resolved()) entry.outcome = fanout.abort_reason().value_or(Outcome::not_found);
    entry.late = entry.late && fanout.has_late_batches();
  }
  if (fanout.cards().draining() != 0) {
    std::vector<kv::EngineKey> keys = request->prefix;
    for (const Entry& entry : request->entries) {
      if (entry.outcome == Outcome::ok) keys.push_back(entry.key);
    }
    if (request->anchor) keys.push_back(*request->anchor);
    copier_.evacuate(fanout.cards(), request->keyspace, std::move(keys));
  }
  if (request->counted()) count_outcomes(*request, context_.counters);
  if (request->sink != nullptr) request->sink->request_finished(*request);
  if (fanout.has_late_batches()) {
    co_await fanout.released();
    context_.counters.add(Counter::late_releases);
  }
  if (request->sink != nullptr) request->sink->request_released(*request);
}

void Router::execute(const std::shared_ptr<Request>& request) {
  if ((request->header.status & wire::kAnchored) != 0) {
    request->anchor = request->prefix.back();
    request->prefix.pop_back();
  }
  switch (request->op) {
    case Op::put:
      if (request->prefix.empty() && !request->anchor) request->prefix = lookups_.prefix_of(*request);
      {
        const auto fanout = std::make_shared<Fanout>(context_, context_.dispatcher.usable_cards(),
                                                     request->keyspace, request->session_id);
        request->fanout = fanout.get();
        return fanout->start(run(*fanout, request), request->timeout);
      }
    case Op::get:
      return std::make_shared<GetOperation>(context_, copier_, request)->start();
    case Op::exists:
      if (request->anchor) return std::make_shared<GatherOperation>(context_, copier_, request)->start();
      if (!request->prefix.empty()) request->previous = std::exchange(request->prefix, {}).back();
      if (request->header.status == wire::kPrefixOnly) lookups_.remember(*request);
      return std::make_shared<ExistsOperation>(context_, copier_, request)->start();
    case Op::remove:
      return std::make_shared<DeleteOperation>(context_, copier_, request)->start();
  }
}

}  // namespace akv::gateway
