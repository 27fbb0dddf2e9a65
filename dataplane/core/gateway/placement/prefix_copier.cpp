#include "gateway/placement/prefix_copier.hpp"

#include <algorithm>
#include <array>
#include <bit>
#include <chrono>
#include <optional>
#include <utility>

#include "base/bytes.hpp"
#include "gateway/protocol/heap_buffer.hpp"
#include "kv/hashing.hpp"

namespace akv::gateway {
namespace {

// Other copies are optional, but a dropped evacuation loses a dialog when its card stops.
constexpr std::size_t kMaxJobs = 64;
constexpr std::size_t kMaxEvacuationJobs = 65'536;
constexpr std::size_t kMaxQueuedKeys = std::size_t{1} << 22U;
constexpr unsigned kMaxEvacuationRetries = 5;
constexpr std::chrono::milliseconds kFirstRetryDelay{50};  // doubles with each retry
constexpr std::size_t kChunkBytes = std::size_t{8} << 20U;
constexpr std::size_t kChunkBlocks = 256;
// No session has this id, which marks background work.
constexpr std::uint64_t kCopySession = 0;
// Bytes/s. Copies get little of a busy card, and the timeouts of their commands detect a hung one.
constexpr std::uint64_t kMinCopyRate = 128U << 10U;

// Smaller reads are no load on a card, and a vote would cost a noticeable share of them.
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

}  // namespace

// Finds the blocks that the target lacks, then reads and writes them one chunk at a time.
class PrefixCopier::CopyOperation final : public Operation {
 public:
  CopyOperation(PrefixCopier& copier, const CopyJob& job, UsableCards usable)
      : Operation(copier.context_, std::move(usable), job.keyspace, kCopySession),
        copier_(copier),
        job_(job),
        block_bytes_(job.block_bytes) {}

  void start() {
    set_timeout(context().limits.io_timeout);
    if (!job_.evacuation) return find_missing();
    run_lookup(job_.keys, Lookup(Lookup::Goal::all_holders, job_.keys.size(), cards().mask),
               [this] { plan_evacuation(); });
  }

 private:
  void plan_evacuation() {
    const SlotMask writable = cards().writable() & lookup().responsive();
    // Includes a draining card that has disconnected since the job was queued.
    const SlotMask draining = (cards().mask | job_.cards.mask) & cards().routing->draining;
    failed_ = writable == 0 || (draining & ~lookup().responsive()) != 0;
    if (failed_) return finish();
    const SlotMask tail = lookup().holders(job_.keys.size() - 1) & writable;
    job_.target = choose_card(hash_of(job_.keys.back()), tail != 0 ? tail : writable, *cards().routing,
                              cards().capacities);
    bool at_risk = false;
    for (std::uint32_t i = 0; i < job_.keys.size(); ++i) {
      const SlotMask holders = lookup().holders(i);
      const SlotMask safe = holders & writable;
      job_.sources.push_back(static_cast<Slot>(std::countr_zero(safe != 0 ? safe : holders)));
      if (safe != 0) context().hints.remember(hash_of(job_.keys[i]), job_.sources[i]);
      if (holders != 0 && !contains(holders, job_.target)) missing_.push_back(i);
      at_risk = at_risk || (holders != 0 && safe == 0);
    }
    if (!at_risk) return finish();
    read_chunk();
  }

  void find_missing() {
    run_lookup(job_.keys, Lookup(Lookup::Goal::every_key, job_.keys.size(), mask_of(job_.target)), [this] {
      failed_ = lookup().responsive() == 0;
      for (std::uint32_t i = 0; i < job_.keys.size(); ++i) {
        if (lookup().holders(i) == 0) missing_.push_back(i);
      }
      read_chunk();
    });
  }

  struct Block {
    std::uint32_t index;
    std::optional<std::uint64_t> writes;     // before the read
    std::optional<std::uint64_t> deletions;  // likewise, counting only DELETE requests
    std::span<std::byte> value;              // empty until it is read
    kv::Link link{};
  };

  [[nodiscard]] std::optional<std::uint64_t> writes_of(std::uint32_t index) const {
    return context().write_counters.current(context().write_counters.hash(job_.keys[index]));
  }
  [[nodiscard]] std::optional<std::uint64_t> deletions_of(std::uint32_t index) const {
    return context().write_counters.current(context().write_counters.deletion_hash(job_.keys[index]));
  }

  void read_chunk() {
    // A late command implies a failure, so the buffer is never replaced while a card can access it.
    if (failed_ || missing_.empty()) return finish();
    const std::size_t count =
        std::clamp<std::size_t>(kChunkBytes / block_bytes_, 1, std::min(kChunkBlocks, missing_.size()));
    buffer_.reset();
    buffer_ = HeapBuffer::make(copier_.memory_, count * block_bytes_);
    failed_ = buffer_ == nullptr;
    if (failed_) return finish();

    set_timeout(2 * context().limits.io_timeout + transfer_time(count * block_bytes_, kMinCopyRate));
    chunk_.clear();
    // Prompt order, because a full card evicts blocks whose parent it does not have.
    if (!std::ranges::is_sorted(missing_)) std::ranges::sort(missing_);
    for (std::uint32_t i = 0; i < count; ++i) {
      const std::uint32_t index = missing_.front();
      missing_.pop_front();
      chunk_.push_back({index, writes_of(index), deletions_of(index), {}});
      batch_for(job_.sources[index], Op::get).add(job_.keys[index], i).buffer =
          buffer_->bytes().subspan(i * block_bytes_, block_bytes_);
    }
    run_round([this](Slot, const Batch& batch) { record_reads(batch); }, [this] { write_chunk(); });
  }

  void record_reads(const Batch& batch) {
    for (const BatchEntry& entry : batch.entries) {
      if (entry.outcome == Outcome::ok) {
        chunk_[entry.tag].value = entry.buffer.first(entry.value_length);
        chunk_[entry.tag].link = entry.link;
      } else if (entry.outcome == Outcome::too_small) {
        block_bytes_ = std::max<std::size_t>(block_bytes_, entry.value_length);
        missing_.push_front(chunk_[entry.tag].index);
      } else {
        failed_ = true;
      }
    }
  }

  void write_chunk() {
    for (const Block& block : chunk_) {
      // Do not bring back a value that was deleted or replaced during the read.
      const bool unchanged = block.writes && block.writes == writes_of(block.index);
      if (block.value.empty()) continue;
      skipped_ = skipped_ || !unchanged;
      if (!unchanged) continue;
      BatchEntry& copy = batch_for(job_.target, Op::put).add(job_.keys[block.index], block.index);
      copy.buffer = block.value;
      copy.link = block.link;
    }
    run_round([this](Slot, const Batch& batch) { record_writes(batch); }, [this] { remove_deleted(); });
  }

  // A concurrent DELETE may have checked the target before the copy arrived there.
  void remove_deleted() {
    for (const Block& block : chunk_) {
      const bool deleted = !block.deletions || block.deletions != deletions_of(block.index);
      if (!deleted) continue;
      skipped_ = true;
      batch_for(job_.target, Op::remove).add(job_.keys[block.index], block.index);
      context().hints.remember(hash_of(job_.keys[block.index]), job_.sources[block.index]);
    }
    run_round([](Slot, const Batch&) {}, [this] { read_chunk(); });
  }

  void record_writes(const Batch& batch) {
    const auto stored =
        static_cast<std::size_t>(std::ranges::count(batch.entries, Outcome::ok, &Entry::outcome));
    context().counters.add(Counter::prefix_blocks_copied, stored);
    failed_ = failed_ || stored != batch.entries.size();
    for (const BatchEntry& entry : batch.entries) {
      if (entry.outcome != Outcome::ok || !contains(cards().draining(), job_.sources[entry.tag])) continue;
      context().counters.add(Counter::drained_blocks);
      context().hints.remember(hash_of(entry.key), job_.target);
    }
  }

  void on_finished(std::optional<Outcome> abort_reason) override {
    copier_.job_finished(failed_ || abort_reason || (skipped_ && job_.evacuation));
  }

  PrefixCopier& copier_;
  CopyJob job_;
  std::size_t block_bytes_;
  std::deque<std::uint32_t> missing_;
  std::vector<Block> chunk_;
  std::shared_ptr<HeapBuffer> buffer_;
  bool failed_{false};
  // A block seemed to change during its copy. Keys share counters, so it may well still be needed.
  bool skipped_{false};
};

// A gateway sees only its own reads, so the votes for a copy are kept on a card, as markers. Each vote stores
// one of a fixed set of them, which needs no read-modify-write. docs/design/placement.md has the rules.
class PrefixCopier::VoteOperation final : public Operation {
 public:
  // `hit` identifies the job's keys. `ballot` differs between gateways, and between the votes of one.
  VoteOperation(PrefixCopier& copier, CopyJob job, std::uint64_t hit, std::uint64_t ballot)
      : Operation(copier.context_, job.cards, job.keyspace, kCopySession),
        copier_(copier),
        job_(std::move(job)),
        hit_(hit),
        ballot_(ballot) {}

  void start() {
    ++copier_.running_votes_;
    copier_.pending_.fetch_add(1, std::memory_order_relaxed);
    set_timeout(context().limits.io_timeout);
    run_lookup({job_.keys.front(), job_.keys.back()},
               Lookup(Lookup::Goal::all_holders, 2, cards().writable()), [this] { choose_cards(); });
  }

 private:
  // No choice depends on the keys, so the KV groups of one prefix stay together.
  void choose_cards() {
    const SlotMask holders = lookup().holders(0) & lookup().holders(1);
    if (holders == 0) return finish();
    const Slot source = choose(kv::fmix(ballot_), holders);
    job_.sources.assign(job_.keys.size(), source);
    if (!std::has_single_bit(holders)) {
      for (const kv::EngineKey& key : job_.keys)
        context().hints.remember(hash_of(key), source);
    }
    const SlotMask others = lookup().responsive() & ~holders;
    if (others == 0 || std::popcount(holders) >= kMaxVotedHolders) return finish();
    const std::uint64_t hash = kv::mix64(hash_of({}), holders);
    job_.target = choose(hash, others);
    vote(choose(hash, holders));
  }

  void vote(Slot slot) {
    const auto own = static_cast<std::uint32_t>(ballot_ % kVoteMarkers);
    batch_for(slot, Op::put).add(marker_key(own), own).buffer = marker_;
    run_round([](Slot, const Batch&) {}, [this, slot] { count_votes(slot); });
  }

  void count_votes(Slot slot) {
    add_markers(slot, Op::exists);
    const auto count = [this](Slot, const Batch& batch) {
      votes_ = static_cast<std::size_t>(std::ranges::count(batch.entries, Outcome::ok, &Entry::outcome));
    };
    run_round(count, [this, slot] {
      if (votes_ < kVotesPerCopy) return finish();
      copier_.add(std::move(job_));
      add_markers(slot, Op::remove);
      run_round([](Slot, const Batch&) {}, [this] { finish(); });
    });
  }

  void add_markers(Slot slot, Op op) {
    for (std::uint32_t i = 0; i < kVoteMarkers; ++i)
      batch_for(slot, op).add(marker_key(i), i);
  }

  [[nodiscard]] kv::EngineKey marker_key(std::uint32_t number) const noexcept {
    kv::EngineKey key{};
    for (std::size_t offset = 0; offset < key.size(); offset += sizeof hit_)
      store_le(key.data() + offset, kv::mix64(kv::mix64(hit_, number), offset));
    return key;
  }

  [[nodiscard]] Slot choose(std::uint64_t hash, SlotMask candidates) const noexcept {
    return choose_card(hash, candidates, *cards().routing, cards().capacities);
  }

  void on_finished(std::optional<Outcome> /*abort_reason*/) override {
    --copier_.running_votes_;
    copier_.pending_.fetch_sub(1, std::memory_order_relaxed);
  }

  PrefixCopier& copier_;
  CopyJob job_;
  std::uint64_t hit_;
  std::uint64_t ballot_;
  std::size_t votes_{0};
  std::array<std::byte, 1> marker_{};
};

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
  if (jobs_.size() == 1) start_next();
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
  // The first read of one page reports the real block size.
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
  std::make_shared<VoteOperation>(*this, std::move(job), hit, ballot)->start();
}

void PrefixCopier::start_next() {
  const CopyJob& job = jobs_.front();
  if (!job.evacuation) return std::make_shared<CopyOperation>(*this, job, job.cards)->start();
  // An evacuation can wait for minutes, during which other cards may fail or begin to drain.
  static_cast<void>(context_.reactor.call_at(std::max(job.not_before, context_.reactor.now()), [this] {
    std::make_shared<CopyOperation>(*this, jobs_.front(), context_.dispatcher.usable_cards())->start();
  }));
}

void PrefixCopier::job_finished(bool failed) {
  CopyJob job = std::move(jobs_.front());
  jobs_.pop_front();
  if (failed && job.evacuation && job.retries < kMaxEvacuationRetries) {
    job.not_before = context_.reactor.now() + kFirstRetryDelay * (1U << job.retries++);
    jobs_.push_back(std::move(job));
  } else {
    if (failed) context_.counters.add(failure_counter(job));
    job_hashes_.erase(job_hash(job));
    queued_keys_ -= job.keys.size();
    pending_.fetch_sub(1, std::memory_order_relaxed);
  }
  if (!jobs_.empty()) start_next();
}

}  // namespace akv::gateway
