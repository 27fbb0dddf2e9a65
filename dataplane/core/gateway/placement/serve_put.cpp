// Serves PUT and ANCHOR requests. docs/internals/architecture.md#placement explains the choice of the card.
#include <algorithm>
#include <array>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "gateway/placement/locate.hpp"
#include "gateway/placement/memory_write.hpp"
#include "gateway/placement/prefix_refresher.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {
namespace {

// The tag of a batch entry that an ANCHOR stores for a key of Request::prefix, which has no index in
// `entries`.
constexpr std::uint32_t kPrefixTag = ~std::uint32_t{0};

// The result of choosing a card for a PUT.
struct Placement {
  Slot card{0};
  std::size_t first_stored{0};     // the position in the chain at which storing begins
  std::vector<SlotMask> holders;   // the cards of each stored key; empty if unknown or the prefix has a gap
  std::optional<Slot> new_holder;  // a further card that gets a copy of a popular prefix
};

bool is_card_failure(Outcome outcome) noexcept {
  return outcome == Outcome::card_error || outcome == Outcome::no_space || outcome == Outcome::too_large ||
         outcome == Outcome::disconnected || outcome == Outcome::timeout;
}

class Put {
 public:
  Put(Fanout& fanout, Request& request, MemoryWrite& memory, PrefixCopier& copier, RunningPuts& running_puts)
      : fanout_(fanout),
        cards_(fanout.cards()),
        hints_(fanout.context().hints),
        request_(request),
        memory_(memory),
        copier_(copier),
        running_puts_(running_puts) {
    progress_->routing = cards_.routing;
    for (std::uint32_t i = 0; i < request.entries.size(); ++i) {
      Entry& entry = request.entries[i];
      if (entry.resolved()) continue;
      if (request.stores_markers()) entry.buffer = marker_value();
      to_store_.push_back(i);
      block_bytes_ = std::max(block_bytes_, entry.buffer.size());
    }
  }

  Task<> run() {
    while (true) {
      const Placement placement = co_await place();
      if (fanout_.aborted()) break;

      submit_blocks(placement);
      progress_->card = placement.card;
      progress_->wake_successors();
      gather_prefix(placement);
      while (fanout_.busy())
        record_writes(co_await fanout_.next_result());
      if (fanout_.aborted()) break;

      const bool try_another_card = contains(cards_.failed, placement.card) && cards_.writable() != 0;
      if (!try_another_card) {
        // Copy only after the write. Otherwise the dialog's other writers might find the prefix on the new
        // card before they find these blocks, and choose a different card.
        if (placement.new_holder) copy_prefix(*placement.new_holder, placement.holders);
        break;
      }
      progress_->card.reset();
    }
    leave_running_puts();
  }

 private:
  // Chooses the card. The result is meaningless after an abort.
  Task<Placement> place() {
    Placement placement;
    placement.first_stored = request_.prefix.size();
    std::optional<Slot> card = cards_.only_card();
    if (!card && request_.anchor) {
      if (request_.stores_markers())
        placement.first_stored = std::min<std::size_t>(placement.first_stored, 1);
      card = co_await locate_anchor(fanout_, *request_.anchor);
    }
    if (!card) card = co_await follow_predecessor();
    if (card) {
      placement.card = *card;
    } else {
      co_await place_by_prefix(placement);
    }
    co_return placement;
  }

  // Waits until the predecessor has chosen a card, and returns that card. The predecessor is the running PUT
  // that stores the last key of this PUT's prefix. Returns nullopt if there is none, or its card is unusable.
  Task<std::optional<Slot>> follow_predecessor() {
    const std::shared_ptr<PutProgress> predecessor = find_predecessor();
    running_puts_[last_hash()] = progress_;
    if (predecessor == nullptr || predecessor == progress_) co_return std::nullopt;

    // If this PUT has already failed on the predecessor's card, keep waiting. The predecessor may also fail
    // on that card, and then chooses a new card for both PUTs.
    const auto placed = [&] { return predecessor->card && !contains(cards_.failed, *predecessor->card); };
    while (!placed() && !predecessor->finished && !fanout_.aborted()) {
      predecessor->successors.push_back(fanout_.weak_from_this());
      co_await fanout_.woken();
    }
    const bool usable =
        placed() && predecessor->routing == cards_.routing && contains(cards_.mask, *predecessor->card);
    co_return usable ? predecessor->card : std::nullopt;
  }

  // Looks up the chain, and chooses among the cards that have its longest stored prefix.
  Task<> place_by_prefix(Placement& placement) {
    const std::vector<kv::EngineKey> chain = request_.chain();
    Lookup lookup = plan_chain_lookup(fanout_, chain, Lookup::Goal::prefix);
    lookup.exclude_all(~cards_.local_or(cards_.mask));
    co_await locate(fanout_, chain, lookup);
    if (fanout_.aborted()) co_return;

    const std::size_t found = lookup.prefix_length();
    const SlotMask candidates = cards_.candidates(lookup);
    if (request_.stores_markers()) placement.first_stored = std::min(found, request_.prefix.size());
    if (found == 0 || found < placement.first_stored) {
      // The dialog is new, or its prefix has a gap. With a gap, prefer the card of the previous block.
      std::optional<Slot> previous;
      if (placement.first_stored != 0)
        previous = hints_.destination(hash_at(request_.prefix.size() - 1), candidates);
      placement.card = previous ? *previous : cards_.choose(hash_at(placement.first_stored), candidates);
      co_return;
    }

    for (std::size_t i = 0; i < found; ++i)
      placement.holders.push_back(lookup.holders(i));
    if (found == chain.size()) {
      const SlotMask holders = placement.holders.back() & cards_.writable();
      placement.card = cards_.choose(hash_at(found - 1), holders != 0 ? holders : candidates);
      co_return;
    }

    // Find all cards that have the last stored key. Also query the first new key again, because another
    // writer of the dialog may have stored it by now.
    Lookup boundary(Lookup::Goal::all_holders, 2, candidates);
    boundary.exclude_all(cards_.congested & ~lookup.answered(found));
    co_await locate(fanout_, std::span(chain).subspan(found - 1, 2), boundary);
    if (!fanout_.aborted()) place_extension(placement, found, boundary);
  }

  // Chooses the card for a chain whose first `found` keys are stored. `boundary` lists the cards that have
  // the last stored key (index 0) and the first new key (index 1). The choice depends only on the cards'
  // contents, so all writers of a dialog agree. Each gateway measures a prefix's popularity separately, so
  // popularity does not affect the choice, and only adds a copy of the prefix for later dialogs.
  void place_extension(Placement& placement, std::size_t found, const Lookup& boundary) {
    const std::uint64_t branch_point = hash_at(found - 1);
    const std::uint64_t first_new = hash_at(found);
    if (boundary.holders(1) != 0) {
      placement.card = cards_.choose(first_new, boundary.holders(1));
      return;
    }
    const SlotMask holders = boundary.holders(0);
    if (holders == 0) {
      // The prefix is on a card that is draining, slow or failing. Hash the last stored key, as PrefixCopy
      // does for a draining card, so that the new blocks and the copied prefix go to the same card.
      placement.card = cards_.choose(branch_point, cards_.candidates(boundary));
      return;
    }

    placement.card = cards_.choose(first_new, holders);
    // A new continuation counts once towards the prefix's popularity, however many ranks write it.
    const bool first_writer = !hints_.find(first_new, cards_.mask);
    hints_.remember(first_new, placement.card);
    const bool copy_earned =
        first_writer && hints_.earn_copy(branch_point, found, request_.chain_length() - found);
    const SlotMask others = cards_.candidates(boundary) & ~holders;
    if (copy_earned && others != 0) {
      hints_.spend_copy(branch_point);
      placement.new_holder = cards_.choose(first_new, others);
    }
  }

  // Sends the entries to the card as one batch. io/put.cpp turns the batch into NVMe commands.
  void submit_blocks(const Placement& placement) {
    const std::vector<kv::EngineKey>& prefix = request_.prefix;
    Batch& batch = fanout_.batch_for(placement.card, Op::put);
    batch.markers = request_.stores_markers();
    batch.yields_to_reads = !request_.copies.empty();
    for (std::size_t position = placement.first_stored; position < prefix.size(); ++position) {
      BatchEntry& marker = batch.add(prefix[position], kPrefixTag);
      marker.buffer = marker_value();
      marker.link = request_.link_at(position);
    }
    for (const std::uint32_t i : to_store_)
      request_.add_entry_to(batch, i).link = request_.link_at(prefix.size() + i);
    memory_.add_to_round();
    fanout_.submit();
  }

  // Starts background work that copies the prefix to the chosen card, and protects the prefix from eviction.
  void gather_prefix(const Placement& placement) {
    const std::size_t known = std::min(placement.holders.size(), placement.first_stored);
    copy_prefix(placement.card, std::span(placement.holders).first(known));
    // A client that anchors its prompts learns which values the local card lacks, and stores them itself.
    if (cards_.local() != 0 && !request_.anchor && !request_.stores_markers())
      fetch_prefix(placement.card, known);
    fanout_.context().refresher.refresh_prefix(cards_, placement.card, request_.keyspace,
                                               std::span(request_.prefix).first(placement.first_stored));
  }

  // Copies the keys of the prefix from position `start` on that were last seen on another card, such as
  // values whose copy a GET has shed. Only hints are used, because a PUT must not wait for another server.
  void fetch_prefix(Slot target, std::size_t start) {
    // Keep the PUTs that continue this one from fetching the blocks that are being stored.
    for (const std::uint32_t i : to_store_)
      hints_.remember(fanout_.hash_of(request_.entries[i].key), target);
    std::vector<SlotMask> holders(request_.prefix.size());
    for (std::size_t i = start; i < holders.size(); ++i) {
      const auto source = hints_.find(hash_at(i), cards_.mask & ~cards_.slow & ~cards_.congested);
      if (source && !fanout_.context().pending_copies.contains(hash_at(i))) holders[i] = mask_of(*source);
    }
    copy_prefix(target, holders);
  }

  void copy_prefix(Slot target, std::span<const SlotMask> holders) {
    copier_.copy_missing(cards_, request_, holders, target, block_bytes_);
  }

  void record_writes(const CardResult& result) {
    if (result.slot == kMemorySlot) return;
    for (const BatchEntry& written : result.entries) {
      if (written.outcome == Outcome::ok) hints_.remember(fanout_.hash_of(written.key), result.slot);
      if (is_card_failure(written.outcome)) fanout_.mark_failed(result.slot);
      if (written.tag == kPrefixTag) continue;
      // On a retry, keep the success and the `late` flag of an earlier attempt. That attempt's card may have
      // stored the block, or may still be reading the buffer.
      Entry& entry = request_.entries[written.tag];
      const bool late = entry.late || written.late;
      if (entry.outcome != Outcome::ok) request_.take_result(written);
      entry.late = late;
    }
  }

  [[nodiscard]] std::shared_ptr<PutProgress> find_predecessor() const {
    if (request_.prefix.empty()) return nullptr;
    const auto found = running_puts_.find(fanout_.hash_of(request_.prefix.back()));
    return found != running_puts_.end() ? found->second : nullptr;
  }

  void leave_running_puts() {
    const auto found = running_puts_.find(last_hash());
    if (found != running_puts_.end() && found->second == progress_) running_puts_.erase(found);
    progress_->finished = true;
    progress_->wake_successors();
  }

  // `position` is an index into the request's chain.
  [[nodiscard]] std::uint64_t hash_at(std::size_t position) const noexcept {
    return fanout_.hash_of(request_.chain_key(position));
  }
  [[nodiscard]] std::uint64_t last_hash() const noexcept { return hash_at(request_.chain_length() - 1); }

  Fanout& fanout_;
  const UsableCards& cards_;
  LocationHints& hints_;
  Request& request_;
  MemoryWrite& memory_;
  PrefixCopier& copier_;
  RunningPuts& running_puts_;
  const std::shared_ptr<PutProgress> progress_{std::make_shared<PutProgress>()};
  std::vector<std::uint32_t> to_store_;  // the entries that were not resolved from the start
  std::size_t block_bytes_{0};           // size of the largest entry in to_store_
};

}  // namespace

Task<> serve_put(Fanout& fanout, Request& request, PrefixCopier& copier, RunningPuts& running_puts) {
  const UsableCards& cards = fanout.cards();
  MemoryWrite memory(fanout, request);
  const bool has_card = cards.writable() != 0;
  if (has_card && request.stores_markers() && cards.only_card()) {
    // An ANCHOR only records which card has a dialog, so it has nothing to store if there is only one card.
    for (Entry& entry : request.entries)
      entry.outcome = Outcome::ok;
  } else if (has_card) {
    Put put(fanout, request, memory, copier, running_puts);
    co_await put.run();
  }
  co_await memory.finish();
  if (!has_card) fanout.abort(Outcome::no_card);
}

}  // namespace akv::gateway
