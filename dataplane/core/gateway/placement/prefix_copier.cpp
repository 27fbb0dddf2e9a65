#include "gateway/placement/prefix_copier.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <chrono>
#include <optional>
#include <utility>

#include "base/bytes.hpp"
#include "gateway/placement/locate.hpp"
#include "kv/hashing.hpp"

namespace akv::gateway {
namespace {

// Copies off a draining card (evacuations) have a much higher queue limit than other copies, because dropping
// such a copy loses a dialog when the card stops.
constexpr std::size_t kMaxJobs = 64;
constexpr std::size_t kMaxEvacuationJobs = 65'536;
constexpr std::size_t kMaxQueuedKeys = std::size_t{1} << 22U;
constexpr unsigned kMaxEvacuationRetries = 5;
constexpr std::chrono::milliseconds kFirstRetryDelay{50};  // doubles with each retry
// The session id of background work. No client's session has this id.
constexpr std::uint64_t kCopySession = 0;

// A gateway votes for copying a prefix (see run_vote()) only if the prefix has at least this size. Smaller
// reads put little load on a card, and a vote would add noticeable overhead to them.
constexpr std::size_t kMinVotingBytes = std::size_t{4} << 20U;
constexpr unsigned kReadsPerVote = 8;
constexpr std::uint32_t kVoteMarkers = 16;
constexpr std::size_t kVotesPerCopy = 8;
constexpr int kMaxVotedHolders = 8;
constexpr std::size_t kMaxRunningVotes = 16;

Counter failure_counter(const CopyJob& job) noexcept {
  return job.evacuation ? Counter::drain_failures : Counter::prefix_copies_failed;
}

std::uint64_t job_hash(const CopyJob& job) noexcept {
  std::uint64_t hash = job.evacuation ? kSlots : job.target;
  for (const kv::EngineKey& key : job.keys)
    hash = kv::mix64(hash, placement_hash(job.keyspace->id, key));
  return hash;
}

// Chooses the source and target for copying a frequently read prefix. Returns the card that stores the votes
// (see run_vote()), or nullopt if no further copy is possible. The choices do not hash the keys, so KV cache
// groups that are on the same cards are copied to the same card.
Task<std::optional<Slot>> plan_voted_copy(Fanout& fanout, CopyJob& job, std::uint64_t ballot) {
  const UsableCards& cards = fanout.cards();
  const std::array<kv::EngineKey, 2> ends{job.keys.front(), job.keys.back()};
  Lookup lookup(Lookup::Goal::all_holders, ends.size(), cards.writable());
  co_await locate(fanout, ends, lookup);
  const SlotMask holders = lookup.holders(0) & lookup.holders(1);
  if (holders == 0 || fanout.aborted()) co_return std::nullopt;

  const Slot source = cards.choose(kv::fmix(ballot), holders);
  job.sources.assign(job.keys.size(), source);
  if (!std::has_single_bit(holders)) {
    for (const kv::EngineKey& key : job.keys)
      fanout.context().hints.remember(fanout.hash_of(key), source);
  }
  const SlotMask others = lookup.responsive() & ~holders;
  if (others == 0 || std::popcount(holders) >= kMaxVotedHolders) co_return std::nullopt;
  const std::uint64_t hash = kv::mix64(fanout.hash_of(kv::EngineKey()), holders);
  job.target = cards.choose(hash, others);
  co_return cards.choose(hash, holders);
}

kv::EngineKey vote_marker(std::uint64_t hit, std::uint32_t number) noexcept {
  kv::EngineKey key{};
  for (std::size_t offset = 0; offset < key.size(); offset += sizeof hit)
    store_le(key.data() + offset, kv::mix64(kv::mix64(hit, number), offset));
  return key;
}

void add_vote_markers(Batch& batch, std::uint64_t hit) {
  for (std::uint32_t i = 0; i < kVoteMarkers; ++i)
    batch.add(vote_marker(hit, i), i);
}

// Stores this gateway's vote on the card in `slot`, and returns the number of votes for `hit` on that card.
// run_vote() describes `hit` and `ballot`.
Task<std::size_t> cast_vote(Fanout& fanout, Slot slot, std::uint64_t hit, std::uint64_t ballot) {
  const auto own = static_cast<std::uint32_t>(ballot % kVoteMarkers);
  fanout.batch_for(slot, Op::put).add(vote_marker(hit, own), own).buffer = marker_value();
  co_await fanout.run_round();

  add_vote_markers(fanout.batch_for(slot, Op::exists), hit);
  fanout.submit();
  std::size_t votes = 0;
  while (fanout.busy()) {
    const CardResult result = co_await fanout.next_result();
    votes += result.successes();
  }
  co_return votes;
}

}  // namespace

PrefixCopier::PrefixCopier(const PlacementContext& context, arena::Budget& memory,
                           std::atomic<std::uint64_t>& pending)
    : context_(context), memory_(memory), pending_(pending) {}

void PrefixCopier::add(CopyJob job) {
  const std::uint64_t hash = job_hash(job);
  if (job.keys.empty() || job_hashes_.contains(hash)) return;
  if (jobs_.size() >= (job.evacuation ? kMaxEvacuationJobs : kMaxJobs) || queued_keys_ > kMaxQueuedKeys) {
    return context_.counters.add(failure_counter(job));
  }
  job_hashes_.insert(hash);
  queued_keys_ += job.keys.size();
  jobs_.push_back(std::move(job));
  pending_.fetch_add(1, std::memory_order_relaxed);
  if (jobs_.size() == 1) start_next_job();
}

void PrefixCopier::copy_missing(const UsableCards& cards, const Request& request,
                                std::span<const SlotMask> holders, Slot target, std::size_t block_bytes) {
  CopyJob job{.cards = cards,
              .keyspace = request.keyspace,
              .target = target,
              .keys = {},
              .sources = {},
              .block_bytes = block_bytes};
  for (std::size_t i = 0; i < holders.size(); ++i) {
    if (holders[i] == 0 || contains(holders[i], target)) continue;
    job.keys.push_back(request.chain_key(i));
    job.sources.push_back(static_cast<Slot>(std::countr_zero(holders[i])));
  }
  add(std::move(job));
}

void PrefixCopier::evacuate(const UsableCards& cards, std::shared_ptr<const Keyspace> keyspace,
                            std::vector<kv::EngineKey> keys) {
  const auto is_safe = [&](const kv::EngineKey& key) {
    return context_.hints.find(placement_hash(keyspace->id, key), cards.writable()).has_value();
  };
  if (std::ranges::all_of(keys, is_safe)) return;
  // The block size is unknown, so start with one page. The first read reports the real size.
  add({.cards = cards,
       .keyspace = std::move(keyspace),
       .keys = std::move(keys),
       .sources = {},
       .block_bytes = arena::kGranuleBytes,
       .evacuation = true});
}

void PrefixCopier::count_read(const UsableCards& cards, const std::shared_ptr<const Keyspace>& keyspace,
                              const Entry& last) {
  const std::uint64_t last_hash = placement_hash(keyspace->id, last.key);
  std::vector<kv::EngineKey> keys = context_.hints.take_hit(last_hash);
  if (keys.size() * last.value_length < kMinVotingBytes || running_votes_ == kMaxRunningVotes) return;
  const std::uint64_t hit = kv::mix64(placement_hash(keyspace->id, keys.front()), last_hash);
  const unsigned reads = context_.hints.count_read(hit);
  if (reads % kReadsPerVote != 0) return;
  CopyJob job{.cards = cards,
              .keyspace = keyspace,
              .keys = std::move(keys),
              .sources = {},
              .block_bytes = last.value_length};
  const std::uint64_t ballot = context_.limits.gateway_seed + reads / kReadsPerVote;
  const auto fanout = std::make_shared<Fanout>(context_, cards, keyspace, kCopySession);
  fanout->start(run_vote(*fanout, std::move(job), hit, ballot), context_.limits.io_timeout);
}

// Votes for copying a frequently read prefix to another card, and queues the copy once there are enough
// votes.
//
// A gateway sees only its own reads, so the votes are stored on a card. The prefix has kVoteMarkers marker
// keys. A vote stores one of these keys, and the tally is the number of keys present, which avoids a
// read-modify-write (docs/internals/architecture.md#placement). `hit` is a hash that identifies the prefix.
// `ballot` selects the marker key, and differs between gateways and between successive votes.
Task<> PrefixCopier::run_vote(Fanout& fanout, CopyJob job, std::uint64_t hit, std::uint64_t ballot) {
  ++running_votes_;
  pending_.fetch_add(1, std::memory_order_relaxed);
  const std::optional<Slot> slot = co_await plan_voted_copy(fanout, job, ballot);
  if (slot) {
    const std::size_t votes = co_await cast_vote(fanout, *slot, hit, ballot);
    if (votes >= kVotesPerCopy && !fanout.aborted()) {
      add(std::move(job));
      add_vote_markers(fanout.batch_for(*slot, Op::remove), hit);
      co_await fanout.run_round();
    }
  }
  --running_votes_;
  pending_.fetch_sub(1, std::memory_order_relaxed);
}

void PrefixCopier::start_next_job() {
  const CopyJob& job = jobs_.front();
  if (!job.evacuation) return start_copy(job.cards);
  // A copy off a draining card uses the cards that are usable when the copy starts. The job may have been
  // queued for minutes, during which other cards can fail or begin to drain.
  static_cast<void>(context_.reactor.call_at(std::max(job.not_before, context_.reactor.now()),
                                             [this] { start_copy(context_.dispatcher.usable_cards()); }));
}

void PrefixCopier::start_copy(UsableCards cards) {
  const auto fanout =
      std::make_shared<Fanout>(context_, std::move(cards), jobs_.front().keyspace, kCopySession);
  fanout->start(run_copy(*fanout), context_.limits.io_timeout);
}

Task<> PrefixCopier::run_copy(Fanout& fanout) {
  PrefixCopy copy(fanout, jobs_.front(), memory_);
  const bool succeeded = co_await copy.run();
  job_finished(succeeded);
  co_await fanout.released();
}

void PrefixCopier::job_finished(bool succeeded) {
  CopyJob job = std::move(jobs_.front());
  jobs_.pop_front();
  if (!succeeded && job.evacuation && job.retries < kMaxEvacuationRetries) {
    job.not_before = context_.reactor.now() + kFirstRetryDelay * (1U << job.retries++);
    jobs_.push_back(std::move(job));
  } else {
    if (!succeeded) context_.counters.add(failure_counter(job));
    job_hashes_.erase(job_hash(job));
    queued_keys_ -= job.keys.size();
    pending_.fetch_sub(1, std::memory_order_relaxed);
  }
  if (!jobs_.empty()) start_next_job();
}

}  // namespace akv::gateway
