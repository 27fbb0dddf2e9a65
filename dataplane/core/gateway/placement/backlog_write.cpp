#include "gateway/placement/backlog_write.hpp"

#include <algorithm>
#include <span>
#include <utility>

#include "gateway/placement/locate.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {

bool Chain::extend(const Chain& next) {
  if (is_trailing || next.is_trailing || next.first_new == 0) return false;
  if (next.keys[next.first_new - 1] != keys.back()) return false;
  const auto added = std::span(next.keys).subspan(next.first_new);
  keys.insert(keys.end(), added.begin(), added.end());
  return true;
}

void Chain::advance(std::size_t count) {
  keys.erase(keys.begin(), keys.begin() + static_cast<std::ptrdiff_t>(first_new + count - 1));
  first_new = 1;
}

BacklogWrite::BacklogWrite(Fanout& fanout, std::shared_ptr<const Keyspace> keyspace,
                           const kv::EngineKey& anchor, Chain chain)
    : fanout_(fanout),
      keyspace_(std::move(keyspace)),
      anchor_(anchor),
      chain_(std::move(chain)),
      lookup_(make_request(Op::exists)) {}

Task<Outcome> BacklogWrite::run(PrefixCopier& copier, RunningPuts& running_puts) {
  // This lookup also gathers the prefix on the anchor's card.
  for (const kv::EngineKey& key : chain_.keys)
    lookup_.entries.emplace_back().key = key;
  co_await serve_anchored_exists(fanout_, lookup_, copier);
  if (lookup_.card_id == 0 || fanout_.aborted()) co_return Outcome::timeout;
  const Outcome start = co_await find_start();
  if (start != Outcome::ok) co_return start;

  Request put = make_request(Op::put);
  const Outcome limit = add_values(put);
  if (!std::ranges::all_of(put.entries, &Entry::resolved))
    co_await serve_put(fanout_, put, copier, running_puts);
  const Outcome outcome = co_await finish(put);
  co_return outcome != Outcome::ok ? outcome : limit;
}

std::size_t BacklogWrite::stored_new_values() const noexcept {
  return std::max(next_, chain_.first_new) - chain_.first_new;
}

Request BacklogWrite::make_request(Op op) const {
  Request request;
  request.op = op;
  request.header.status = chain_.is_trailing && op == Op::put ? wire::kTrailing : 0;
  request.keyspace = keyspace_;
  request.anchor = anchor_;
  return request;
}

bool BacklogWrite::is_on_card(std::size_t position) const noexcept {
  return lookup_.entries[position].outcome == Outcome::ok;
}

std::shared_ptr<const memory::Value> BacklogWrite::find_in_memory(std::size_t position) const {
  return fanout_.find_in_memory(chain_.keys[position], memory::Tier::Use::lookup);
}

// Moves next_ back over the prefix's values that only the tier has. Fails unless a card has the value before
// them, or they begin the prompt. Another server's card counts, because a client copies that prefix later.
Task<Outcome> BacklogWrite::find_start() {
  next_ = chain_.first_new;
  while (!chain_.is_trailing && next_ != 0 && !is_on_card(next_ - 1)) {
    const auto value = find_in_memory(next_ - 1);
    const bool has_unknown_parent = next_ == 1 && value && value->envelope.link.parent != kv::Link().parent;
    if (value == nullptr || has_unknown_parent) {
      Lookup anywhere(Lookup::Goal::prefix, 1, fanout_.cards().mask);
      co_await locate(fanout_, std::span(chain_.keys).subspan(next_ - 1, 1), anywhere);
      co_return anywhere.holder(0) ? Outcome::ok : Outcome::behind_gap;
    }
    --next_;
  }
  co_return Outcome::ok;
}

// Adds the values from next_ on. Returns Outcome::ok, or the reason why the next value cannot be written.
Outcome BacklogWrite::add_values(Request& put) const {
  const PlacementContext& context = fanout_.context();
  // A PUT refreshes its prefix, which would keep old windows and states on the card.
  if (!chain_.is_trailing)
    put.prefix.assign(chain_.keys.begin(), chain_.keys.begin() + static_cast<std::ptrdiff_t>(next_));
  if (context.limits.has_max_age()) put.first_renewed = chain_.first_new - next_;
  std::uint64_t bytes = 0;
  for (std::size_t position = next_; position < chain_.keys.size() && bytes < kMaxBytes; ++position) {
    Entry entry{.key = chain_.keys[position], .buffer = {}, .outcome = Outcome::ok};
    std::shared_ptr<ValueCopy> copy;
    if (!is_on_card(position) || (put.renews(position - next_) && find_in_memory(position) != nullptr)) {
      // The copy comes first, so that it notices a DELETE that follows the search.
      copy = std::make_shared<ValueCopy>(context.pending_copies, entry.key, fanout_.hash_of(entry.key), "");
      auto value = find_in_memory(position);
      if (value == nullptr) return Outcome::behind_gap;
      if (value->is_reclaimed()) {
        context.memory->drop_reclaimed(keyspace_->keys.value_key(entry.key), *value);
        return Outcome::behind_gap;
      }
      // The new values were charged to the namespace's write rate when they arrived.
      if (position < chain_.first_new && !keyspace_->admit_copy(value->envelope.total_length))
        return bytes != 0 ? Outcome::ok : Outcome::rate_limited;
      bytes += value->allocated_bytes();
      copy->set_source(std::move(value));
      entry.buffer = copy->bytes();
      entry.outcome = Outcome::pending;
    }
    put.entries.push_back(entry);
    put.copies.push_back(std::move(copy));
  }
  return Outcome::ok;
}

// Counts the written values, and advances next_ to the first value that failed. Returns that value's outcome.
Task<Outcome> BacklogWrite::finish(Request& put) {
  const PlacementContext& context = fanout_.context();
  Outcome first_failure = Outcome::ok;
  const std::size_t start = next_;
  Request written = make_request(Op::put);
  Request deleted = make_request(Op::remove);
  for (std::size_t i = 0; i < put.entries.size(); ++i) {
    const Entry& entry = put.entries[i];
    if (first_failure == Outcome::ok) first_failure = entry.resolved() ? entry.outcome : Outcome::deadline;
    if (first_failure == Outcome::ok) ++next_;
    const std::shared_ptr<ValueCopy>& copy = put.copies[i];
    if (copy == nullptr) continue;
    if (entry.outcome == Outcome::ok) context.counters.add(Counter::prefix_blocks_copied);
    if (entry.outcome == Outcome::ok && start + i >= chain_.first_new) {
      written.entries.push_back(entry);
    } else if (entry.outcome == Outcome::ok && !entry.duplicate) {
      context.counters.add(Counter::bytes_copied, entry.buffer.size());
      keyspace_->count_copy(entry.buffer.size());
    }
    if (entry.outcome == Outcome::invalid)
      context.memory->drop_reclaimed(keyspace_->keys.value_key(entry.key), *copy->source());
    // A concurrent DELETE may have reached the card before the value did. Keys share the counters of
    // deletions, so the tier must confirm it.
    if (copy->is_deleted() && fanout_.find_in_memory(entry.key, memory::Tier::Use::lookup) == nullptr)
      deleted.entries.emplace_back().key = entry.key;
  }
  count_outcomes(written, context.counters);
  keyspace_->count_puts(written.entries);
  if (!deleted.entries.empty()) co_await serve_delete(fanout_, deleted);
  co_return first_failure;
}

}  // namespace akv::gateway
