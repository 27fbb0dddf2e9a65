#include "gateway/placement/backlog.hpp"

#include <algorithm>
#include <chrono>
#include <iterator>

#include "gateway/placement/memory_write.hpp"
#include "gateway/placement/serve.hpp"

namespace akv::gateway {
namespace {

// This many dialogs are written at once, so that those on a slow card leave turns for the others.
constexpr std::size_t kMaxTurns = 64;
// A dialog is given up after about 50 s of failures, in which a card can restart.
constexpr unsigned kMaxFailures = 20;
constexpr std::chrono::milliseconds kFirstBackoff{50};  // doubles with each failure
// The delay stays below 4 s, because a stopping gateway gives up on a backlog that makes no progress.
constexpr unsigned kMaxDoublings = 6;
constexpr std::chrono::milliseconds kPollInterval{1};
// A job that finds no ready page would have to wait for its dialog's earlier jobs in order to be written
// through. New pages are usually ready much sooner.
constexpr std::chrono::milliseconds kMaxPageWait{50};
// A small tier must not evict a value that its card is about to take. An older value gets no protection,
// because a slow card's backlog would otherwise displace the prefixes of live dialogs.
constexpr std::chrono::seconds kEvictionDelay{10};
// The heap of a queued request and of a claim, as a number of keys.
constexpr std::size_t kKeysPerRequest = 16;
constexpr std::size_t kKeysPerClaim = 3;

// No event signals that another worker has written a value, or that the tier has new pages.
Task<> pause(Fanout& fanout) {
  const auto wake = [self = fanout.shared_from_this()] { self->wake(); };
  static_cast<void>(fanout.context().reactor.call_after(kPollInterval, wake));
  co_await fanout.woken();
}

// Returns the number of leading entries that are unresolved, and the space that they take in the tier.
BacklogSpace::Usage usage_of(const Request& request) noexcept {
  BacklogSpace::Usage usage;
  for (const Entry& entry : request.entries) {
    if (entry.resolved()) break;
    ++usage.blocks;
    usage.bytes += memory::Tier::allocation_for(entry.buffer.size());
  }
  return usage;
}

// Copies the values that the tier lacks, and returns the number of leading entries that it then has.
Task<std::size_t> fill_memory(Fanout& fanout, Request& request, bool is_retry = false) {
  MemoryWrite memory(fanout, request);
  co_await memory.finish(/*counts_skipped=*/!is_retry);
  co_return std::min<std::size_t>(memory.first_skipped(), usage_of(request).blocks);
}

}  // namespace

Backlog::Backlog(const PlacementContext& context, BacklogSpace& space, PrefixCopier& copier,
                 RunningPuts& puts)
    : context_(context),
      space_(space),
      copier_(copier),
      running_puts_(puts),
      start_turns_(context.reactor, [this] { start_turns(); }) {}

Task<> Backlog::serve(Fanout& fanout, Request& request) {
  // A value that can change might differ from the one on the card.
  if (!request.uses_memory || !request.has_immutable_values) co_return;
  if (request.stores_markers()) {
    add_anchor(request);
  } else {
    co_await add_values(fanout, request);
  }
}

Task<> Backlog::wait_until_written(Fanout& fanout, const Request& request) const {
  if (!request.uses_memory || space_.usage().blocks == 0) co_return;
  for (const Entry& entry : request.entries) {
    const kv::CardKey key = request.keyspace->keys.value_key(entry.key);
    while (context_.memory->is_claimed(key) && !fanout.aborted())
      co_await pause(fanout);
  }
}

std::shared_ptr<Backlog::Dialog> Backlog::dialog_of(const Request& request, const kv::EngineKey& anchor) {
  auto dialog = std::make_shared<Dialog>();
  dialog->keyspace = request.keyspace;
  dialog->session_id = request.session_id;
  dialog->anchor = anchor;
  return dialogs_.try_emplace(dialog->id(), dialog).first->second;
}

// An ANCHOR that extends a dialog becomes that dialog's anchor.
void Backlog::add_anchor(Request& request) {
  auto key_budget = space_.keys->reserve(request.chain_length() + kKeysPerRequest);
  if (!key_budget) return;
  const kv::EngineKey& last = request.entries.back().key;
  const auto dialog = dialog_of(request, request.anchor.value_or(last));
  forget(*dialog);
  dialog->anchor = last;
  dialogs_[dialog->id()] = dialog;

  Request& queued = dialog->anchors.emplace_back();
  queued.header = request.header;
  queued.op = Op::put;
  queued.keyspace = request.keyspace;
  queued.prefix = request.prefix;
  queued.anchor = request.anchor;
  queued.entries = request.entries;
  queued.key_budget = std::move(key_budget);
  for (Entry& entry : request.entries)
    entry.outcome = Outcome::ok;
  schedule(dialog);
}

Task<> Backlog::add_values(Fanout& fanout, Request& request) {
  std::size_t accepted = 0;
  if (!request.anchor) {
    accepted = co_await fill_memory(fanout, request);
  } else if (usage_of(request).blocks != 0) {
    // The job takes its place before the first wait, because a session's requests may finish in any order.
    const auto dialog = dialog_of(request, *request.anchor);
    const auto job = dialog->jobs.emplace(dialog->jobs.end());
    accepted = co_await queue_values(fanout, request, *dialog, *job);
    if (!job->is_ready) dialog->jobs.erase(job);
    schedule(dialog);
  }
  for (std::size_t i = 0; request.memory_keys && i < accepted; ++i)
    request.memory_keys->push_back(i);
}

// Returns the number of leading entries that need no further store. The client writes the others through.
Task<std::size_t> Backlog::queue_values(Fanout& fanout, Request& request, Dialog& dialog, Job& job) {
  const Keyspace& keyspace = *request.keyspace;
  const BacklogSpace::Usage usage = usage_of(request);
  const TimePoint now = context_.reactor.now();
  const auto room = space_.room_for(keyspace, usage.bytes, *context_.memory, now);
  job.key_budget =
      space_.keys->reserve(request.chain_length() + usage.blocks * kKeysPerClaim + kKeysPerRequest);
  if (room != BacklogSpace::Room::free || !job.key_budget) {
    const std::size_t in_memory = co_await fill_memory(fanout, request);
    if (room == BacklogSpace::Room::too_small) co_return 0;
    count_lost(keyspace, in_memory, Outcome::backlog_full);
    co_return in_memory;
  }

  job.charge.emplace(space_, keyspace, usage, now);
  for (std::size_t i = 0; i < usage.blocks; ++i)
    job.claims.emplace_back(*context_.memory, keyspace.keys.value_key(request.entries[i].key),
                            now + kEvictionDelay);
  std::size_t in_memory = co_await fill_memory(fanout, request);
  while (in_memory < usage.blocks) {
    const bool may_wait = &dialog.jobs.front() != &job && context_.reactor.now() < now + kMaxPageWait;
    if (!may_wait || fanout.aborted()) co_return 0;
    co_await pause(fanout);
    request.first_renewed = std::max(request.first_renewed, in_memory);  // or they would be copied again
    in_memory = co_await fill_memory(fanout, request, /*is_retry=*/true);
  }
  job.chain = {.keys = request.chain(),
               .first_new = request.prefix.size(),
               .is_trailing = (request.header.status & wire::kTrailing) != 0};
  job.chain.keys.resize(request.prefix.size() + in_memory);
  job.is_ready = true;
  co_return in_memory;
}

// Queues the dialog's next turn if it has work, and forgets the dialog if it has no jobs left.
void Backlog::schedule(const std::shared_ptr<Dialog>& dialog) {
  if (dialog->is_scheduled) return;
  if (dialog->anchors.empty() && dialog->jobs.empty()) return forget(*dialog);
  if (dialog->anchors.empty() && !dialog->jobs.front().is_ready) return;
  dialog->is_scheduled = true;
  ready_.push_back(dialog);
  start_turns_.request();
}

// Another dialog may have taken the id, by reaching the same anchor.
void Backlog::forget(const Dialog& dialog) {
  const auto found = dialogs_.find(dialog.id());
  if (found != dialogs_.end() && found->second.get() == &dialog) dialogs_.erase(found);
}

// A turn keeps its session's id, so that it gets that session's share of the card.
void Backlog::start_turns() {
  while (!ready_.empty() && running_turns_ < kMaxTurns) {
    const std::shared_ptr<Dialog> dialog = std::move(ready_.front());
    ready_.pop_front();
    ++running_turns_;
    const auto fanout = std::make_shared<Fanout>(context_, context_.dispatcher.usable_cards(),
                                                 dialog->keyspace, dialog->session_id);
    fanout->start(run_turn(*fanout, dialog), BacklogWrite::kTimeout);
  }
}

// This coroutine need not await Fanout::released(), because the batches' entries own their buffers.
Task<> Backlog::run_turn(Fanout& fanout, std::shared_ptr<Dialog> dialog) {
  Outcome outcome = Outcome::ok;
  if (dialog->keyspace->is_current()) {
    outcome = co_await write_next(fanout, *dialog);
  } else {
    drop_jobs(*dialog, std::nullopt);
  }
  const bool is_final = outcome == Outcome::ok || outcome == Outcome::behind_gap ||
                        outcome == Outcome::too_large || dialog->failures == kMaxFailures;
  if (is_final && outcome != Outcome::ok) drop_jobs(*dialog, outcome);

  const auto resume = [this, dialog] {
    dialog->is_scheduled = false;
    schedule(dialog);
  };
  if (is_final) {
    dialog->failures = 0;
    resume();
  } else {
    const auto delay = kFirstBackoff * (1U << std::min(dialog->failures++, kMaxDoublings));
    static_cast<void>(context_.reactor.call_after(delay, resume));
  }
  --running_turns_;
  start_turns_.request();
}

// Runs the dialog's ANCHOR requests, and writes its first jobs. Returns the reason if that fails.
Task<Outcome> Backlog::write_next(Fanout& fanout, Dialog& dialog) {
  while (!dialog.anchors.empty() && fanout.cards().writable() != 0 && !fanout.aborted()) {
    co_await serve_put(fanout, dialog.anchors.front(), copier_, running_puts_);
    dialog.anchors.pop_front();
  }
  if (fanout.cards().writable() == 0) co_return Outcome::no_card;
  if (dialog.jobs.empty() || !dialog.jobs.front().is_ready) co_return Outcome::ok;

  // Consecutive jobs are written together, because the drive is idle between two turns of a lone dialog.
  Chain chain = dialog.jobs.front().chain;
  std::uint64_t bytes = dialog.jobs.front().charge->usage().bytes;
  for (auto job = std::next(dialog.jobs.begin()); job != dialog.jobs.end(); ++job) {
    if (bytes >= BacklogWrite::kMaxBytes || !job->is_ready || !chain.extend(job->chain)) break;
    bytes += job->charge->usage().bytes;
  }
  BacklogWrite write(fanout, dialog.keyspace, dialog.anchor, std::move(chain));
  const Outcome outcome = co_await write.run(copier_, running_puts_);

  for (std::size_t left = write.stored_new_values(); left != 0;) {
    Job& job = dialog.jobs.front();
    const std::size_t count = std::min(left, job.claims.size());
    left -= count;
    job.chain.advance(count);
    job.charge->release(count);
    job.claims.erase(job.claims.begin(), std::next(job.claims.begin(), static_cast<std::ptrdiff_t>(count)));
    if (job.claims.empty()) dialog.jobs.pop_front();
  }
  co_return outcome;
}

// A job that is not ready belongs to its request. Without `reason`, the blocks are no longer wanted.
void Backlog::drop_jobs(Dialog& dialog, std::optional<Outcome> reason) {
  dialog.anchors.clear();
  for (const Job& job : dialog.jobs) {
    if (job.is_ready && reason) count_lost(*dialog.keyspace, job.claims.size(), *reason);
  }
  dialog.jobs.remove_if([](const Job& job) { return job.is_ready; });
}

void Backlog::count_lost(const Keyspace& keyspace, std::size_t blocks, Outcome reason) const {
  Request lost;
  lost.op = Op::put;
  lost.entries.resize(blocks, Entry{.buffer = {}, .outcome = reason});
  count_outcomes(lost, context_.counters);
  keyspace.count_puts(lost.entries);
}

}  // namespace akv::gateway
