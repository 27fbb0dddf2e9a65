#include "gateway/placement/router.hpp"

#include <algorithm>
#include <array>
#include <optional>
#include <span>
#include <utility>
#include <vector>

#include "gateway/placement/prefix_refresher.hpp"
#include "gateway/placement/request_operation.hpp"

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

// Stores all entries on one card: that of the anchor, or else one that has the longest stored prefix of their
// chain. If that card fails, all of them go to another. An ANCHOR stores a marker for each key of its chain
// after the stored prefix. If it names an anchor itself, that prefix is the first key.
class Router::PutOperation final : public RequestOperation {
 public:
  PutOperation(Router& router, const std::shared_ptr<Request>& request)
      : RequestOperation(router.context_, router.copier_, request), router_(router) {}

 private:
  void run() override {
    if (cards().writable() == 0) return abort(Outcome::no_card);
    for (std::uint32_t i = 0; i < entries().size(); ++i) {
      if (!entries()[i].resolved()) to_store_.push_back(i);
    }
    place();
  }

  void place() {
    first_stored_ = request().prefix.size();
    if (const auto slot = only_card()) return request().is_anchor() ? skip_markers() : store(*slot);
    if (const auto& anchor = request().anchor) {
      if (request().is_anchor()) first_stored_ = std::min<std::size_t>(first_stored_, 1);
      return find_anchor(*anchor, [this](Slot slot) { store(slot); });
    }
    // A lookup cannot see blocks that are still being written, so a PUT that continues a running one follows
    // it.
    const auto predecessor = request().prefix.empty() ? nullptr : running_put(request().prefix.back());
    router_.running_puts_[hash_of(entries().back().key)] = self();
    if (predecessor == nullptr || predecessor.get() == this) return find_prefix();
    follow(*predecessor);
  }

  [[nodiscard]] std::shared_ptr<PutOperation> self() {
    return std::static_pointer_cast<PutOperation>(shared_from_this());
  }

  void skip_markers() {
    for (Entry& entry : entries())
      entry.outcome = Outcome::ok;
    finish();
  }

  [[nodiscard]] std::shared_ptr<PutOperation> running_put(const kv::EngineKey& last_key) const {
    const auto found = router_.running_puts_.find(hash_of(last_key));
    return found != router_.running_puts_.end() ? found->second.lock() : nullptr;
  }

  void follow(PutOperation& predecessor) {
    if (finished()) return;
    const auto target = predecessor.target_;
    // A card that failed this PUT may yet fail its predecessor, which then chooses for both.
    const bool placed = target && !contains(cards().failed, *target);
    if (!placed && !predecessor.finished()) return predecessor.successors_.push_back(self());
    if (placed && predecessor.cards().routing == cards().routing && contains(cards().mask, *target))
      return store(*target);
    find_prefix();
  }

  void find_prefix() {
    look_up_chain(Lookup::Goal::prefix, [this] {
      const std::size_t found = lookup().prefix_length();
      const auto& prefix = request().prefix;
      if (request().is_anchor()) first_stored_ = std::min(found, prefix.size());
      if (found == 0 || found < first_stored_) {
        // A new dialog, or one whose prefix has a gap. In the second case stay near the previous block.
        const auto previous =
            first_stored_ == 0 ? std::nullopt : context().hints.find(hash_of(prefix.back()), candidates());
        return store(previous ? *previous : choose(chain_key(first_stored_), candidates()));
      }
      for (std::size_t i = 0; i < found; ++i)
        holders_.push_back(lookup().holders(i));
      if (found == chain_length()) {
        const SlotMask holders = holders_.back() & cards().writable();
        return store(choose(chain_key(found - 1), holders != 0 ? holders : candidates()));
      }
      // Another writer of the dialog may have stored the first new key by now.
      Lookup plan(Lookup::Goal::all_holders, 2, candidates());
      plan.exclude_all(cards().congested & ~lookup().answered(found));
      run_lookup({chain_key(found - 1), chain_key(found)}, std::move(plan),
                 [this, found] { store(choose_for_extension(found)); });
    });
  }

  // Chooses among the cards that have the chain's first `found` keys. The choice depends only on what the
  // cards hold, so the writers of a dialog agree. Credit is local, and merely adds a holder for later
  // dialogs.
  [[nodiscard]] Slot choose_for_extension(std::size_t found) {
    const kv::EngineKey& first_new = chain_key(found);
    if (lookup().holders(1) != 0) return choose(first_new, lookup().holders(1));
    const SlotMask holders = lookup().holders(0);
    // The prefix is on a card that is draining, slow or failing. An evacuation chooses by the same key.
    if (holders == 0) return choose(chain_key(found - 1), candidates());

    LocationHints& hints = context().hints;
    const Slot target = choose(first_new, holders);
    const SlotMask others = candidates() & ~holders;
    const std::uint64_t branch_point = hash_of(chain_key(found - 1));
    // A branch earns credit once, however many ranks write it.
    const bool first_writer = !hints.find(hash_of(first_new), cards().mask);
    hints.remember(hash_of(first_new), target);
    if (first_writer && hints.earn_copy(branch_point, found, chain_length() - found) && others != 0) {
      hints.spend_copy(branch_point);
      new_holder_ = choose(first_new, others);
    }
    return target;
  }

  void store(Slot target) {
    target_ = target;
    const auto& prefix = request().prefix;
    for (std::size_t position = first_stored_; position < prefix.size(); ++position) {
      BatchEntry& added = batch_for(target, Op::put).add(prefix[position], kPrefixTag);
      added.buffer = marker;
      added.link = link_of(position);
    }
    std::size_t block_bytes = 0;
    for (const std::uint32_t i : to_store_) {
      if (request().is_anchor()) entries()[i].buffer = marker;
      send_to(target, i).link = link_of(prefix.size() + i);
      block_bytes = std::max(block_bytes, entries()[i].buffer.size());
    }
    batch_for(target, Op::put).markers = request().is_anchor();
    const auto record = [this](Slot slot, const Batch& batch) { record_writes(slot, batch); };
    run_round(record, [this, target, block_bytes] {
      if (contains(cards().failed, target) && cards().writable() != 0) return try_another_card();
      // Any earlier, and the dialog's other writers might see the new holder but not yet these blocks.
      if (new_holder_) copy_to(*new_holder_, holders_, block_bytes);
      finish();
    });
    copy_to(target, std::span(holders_).first(std::min(holders_.size(), first_stored_)), block_bytes);
    context().refresher.refresh_prefix(*cards().routing->routable[target], request().keyspace,
                                       std::span(prefix).first(first_stored_));
    resume_successors();
  }

  void record_writes(Slot slot, const Batch& batch) {
    for (const BatchEntry& result : batch.entries) {
      if (result.outcome == Outcome::ok) context().hints.remember(hash_of(result.key), slot);
      if (is_card_failure(result.outcome)) mark_failed(slot);
      if (result.tag == kPrefixTag) continue;
      // An earlier card may have stored the block, or may still be reading its buffer.
      Entry& entry = entries()[result.tag];
      const bool late = entry.late || result.late;
      if (entry.outcome != Outcome::ok) copy_result(result);
      entry.late = late;
    }
  }

  [[nodiscard]] static bool is_card_failure(Outcome outcome) noexcept {
    return outcome == Outcome::card_error || outcome == Outcome::no_space || outcome == Outcome::too_large ||
           outcome == Outcome::disconnected || outcome == Outcome::timeout;
  }

  void try_another_card() {
    target_.reset();
    new_holder_.reset();
    holders_.clear();
    place();
  }

  [[nodiscard]] kv::Link link_of(std::size_t position) const {
    if ((request().header.status & wire::kTrailing) != 0) return {.flags = kv::kTrailingFlag};
    kv::Link link;
    if (position != 0) link.set_parent(request().keyspace->keys.value_key(chain_key(position - 1)));
    return link;
  }

  // Clients choose the length of a chain of PUTs, so the outermost call resumes all of them in a loop.
  void resume_successors() {
    auto& resumed = router_.resumed_puts_;
    const bool nested = !resumed.empty();
    for (auto& successor : std::exchange(successors_, {}))
      resumed.emplace_back(std::move(successor), self());
    for (; !nested && !resumed.empty(); resumed.pop_front())
      resumed.front().first->follow(*resumed.front().second);
  }

  void on_finished(std::optional<Outcome> abort_reason) override {
    if (running_put(entries().back().key).get() == this)
      router_.running_puts_.erase(hash_of(entries().back().key));
    resume_successors();
    RequestOperation::on_finished(abort_reason);
  }

  static constexpr std::uint32_t kPrefixTag = ~std::uint32_t{0};  // of a marker that is not an entry
  static inline std::array<std::byte, 1> marker{};                // the value of every marker; never written

  Router& router_;
  std::vector<std::uint32_t> to_store_;  // the entries that were not resolved from the start
  std::size_t first_stored_{0};          // position in the chain
  std::optional<Slot> target_;
  std::optional<Slot> new_holder_;  // gets a copy of the prefix, because that is popular
  std::vector<SlotMask> holders_;   // of the chain's stored keys; empty if the prefix has a gap
  std::vector<std::shared_ptr<PutOperation>> successors_;  // waiting for target_
};

void Router::execute(const std::shared_ptr<Request>& request) {
  if ((request->header.status & wire::kAnchored) != 0) {
    request->anchor = request->prefix.back();
    request->prefix.pop_back();
  }
  switch (request->op) {
    case Op::put:
      if (request->prefix.empty() && !request->anchor) request->prefix = lookups_.prefix_of(*request);
      return std::make_shared<PutOperation>(*this, request)->start();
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
