#include "gateway/placement/prefix_copy.hpp"

#include <algorithm>
#include <bit>
#include <utility>

#include "gateway/placement/locate.hpp"

namespace akv::gateway {
namespace {

constexpr std::size_t kChunkBytes = std::size_t{8} << 20U;
constexpr std::size_t kChunkBlocks = 256;
// The rate that a copy's deadlines assume, in bytes/s. The rate is low because copies get a small share of a
// busy card. A hung card is detected by the timeouts of the individual commands.
constexpr std::uint64_t kMinCopyRate = 128U << 10U;

}  // namespace

PrefixCopy::PrefixCopy(Fanout& fanout, CopyJob job, arena::Budget& memory)
    : fanout_(fanout), job_(std::move(job)), memory_(memory) {}

Task<bool> PrefixCopy::run() {
  if (job_.evacuation) {
    co_await plan_evacuation();
  } else {
    co_await find_missing();
  }

  // A card can access the buffer after its batch has finished only if a command has failed. A failure exits
  // this loop, so start_chunk() never replaces a buffer that is in use.
  while (!missing_.empty() && !failed_ && !fanout_.aborted()) {
    if (!start_chunk()) co_return false;
    co_await read_chunk();
    co_await write_chunk();
    if (!fanout_.aborted()) co_await delete_stale_copies();
  }
  const bool left_at_risk = skipped_ && job_.evacuation;
  co_return !failed_ && !fanout_.aborted() && !left_at_risk;
}

Task<> PrefixCopy::find_missing() {
  Lookup lookup(Lookup::Goal::every_key, job_.keys.size(), mask_of(job_.target));
  co_await locate(fanout_, job_.keys, lookup);
  failed_ = lookup.responsive() == 0;
  for (std::uint32_t i = 0; i < job_.keys.size(); ++i) {
    if (lookup.holders(i) == 0) missing_.push_back(i);
  }
}

// Chooses the target and the sources of a copy off the draining cards. Nothing is copied if every block is
// already on a writable card.
Task<> PrefixCopy::plan_evacuation() {
  const UsableCards& cards = fanout_.cards();
  Lookup lookup(Lookup::Goal::all_holders, job_.keys.size(), cards.mask);
  co_await locate(fanout_, job_.keys, lookup);

  const SlotMask writable = cards.writable() & lookup.responsive();
  // Fail unless every draining card has answered, including a card that disconnected after the job was
  // queued.
  const SlotMask draining = (cards.mask | job_.cards.mask) & cards.routing->draining;
  failed_ = writable == 0 || (draining & ~lookup.responsive()) != 0;
  if (failed_ || fanout_.aborted()) co_return;

  const SlotMask targets = cards.candidates(lookup);
  const SlotMask tail = lookup.holders(job_.keys.size() - 1) & targets;
  job_.target = cards.choose(fanout_.hash_of(job_.keys.back()), tail != 0 ? tail : targets);
  bool at_risk = false;
  for (std::uint32_t i = 0; i < job_.keys.size(); ++i) {
    const SlotMask holders = lookup.holders(i);
    const SlotMask safe = holders & writable;
    job_.sources.push_back(static_cast<Slot>(std::countr_zero(safe != 0 ? safe : holders)));
    if (safe != 0) remember_card(i, job_.sources[i]);
    if (holders != 0 && !contains(holders, job_.target)) missing_.push_back(i);
    if (holders != 0 && safe == 0) at_risk = true;
  }
  if (!at_risk) missing_.clear();
}

// Moves the next missing blocks into chunk_, allocates their buffer and sets their deadline. Returns false if
// there is no memory, or a copy to a local card exceeds the namespace's write rate.
bool PrefixCopy::start_chunk() {
  const std::size_t count =
      std::clamp<std::size_t>(kChunkBytes / job_.block_bytes, 1, std::min(kChunkBlocks, missing_.size()));
  const std::size_t bytes = count * job_.block_bytes;
  const bool is_limited = !job_.evacuation && contains(fanout_.cards().local(), job_.target);
  if (is_limited && !job_.keyspace->admit_copy(static_cast<std::uint32_t>(bytes))) return false;
  buffer_.reset();
  buffer_ = HeapBuffer::make(memory_, bytes);
  if (buffer_ == nullptr) return false;
  fanout_.set_timeout(2 * fanout_.context().limits.io_timeout + transfer_time(bytes, kMinCopyRate));

  // Copy in prompt order, because a full card evicts a block if the previous block is missing.
  if (!std::ranges::is_sorted(missing_)) std::ranges::sort(missing_);
  chunk_.clear();
  for (; chunk_.size() < count; missing_.pop_front()) {
    const std::uint32_t index = missing_.front();
    chunk_.push_back(
        {.index = index, .writes = writes_of(index), .deletions = deletions_of(index), .value = {}});
  }
  return true;
}

Task<> PrefixCopy::read_chunk() {
  for (std::uint32_t i = 0; i < chunk_.size(); ++i) {
    const std::uint32_t index = chunk_[i].index;
    BatchEntry& read = fanout_.batch_for(job_.sources[index], Op::get).add(job_.keys[index], i);
    read.buffer = buffer_->bytes().subspan(i * job_.block_bytes, job_.block_bytes);
  }
  fanout_.submit();

  while (fanout_.busy()) {
    const CardResult result = co_await fanout_.next_result();
    for (const BatchEntry& read : result.entries) {
      Block& block = chunk_[read.tag];
      if (read.outcome == Outcome::ok) {
        block.value = read.buffer.first(read.value_length);
        block.link = read.link;
        block.accepted = read.accepted;
      } else if (read.outcome == Outcome::too_small) {
        job_.block_bytes = std::max<std::size_t>(job_.block_bytes, read.value_length);
        missing_.push_front(block.index);
      } else {
        failed_ = true;
      }
    }
  }
}

Task<> PrefixCopy::write_chunk() {
  for (const Block& block : chunk_) {
    if (block.value.empty()) continue;
    // Do not bring back a value that was deleted or replaced during the read.
    const bool unchanged = block.writes && block.writes == writes_of(block.index);
    if (!unchanged) {
      skipped_ = true;
      continue;
    }
    BatchEntry& copy = fanout_.batch_for(job_.target, Op::put).add(job_.keys[block.index], block.index);
    copy.buffer = block.value;
    copy.link = block.link;
    copy.accepted = block.accepted;
  }
  fanout_.submit();

  Counters& counters = fanout_.context().counters;
  while (fanout_.busy()) {
    const CardResult result = co_await fanout_.next_result();
    for (const BatchEntry& copy : result.entries) {
      if (copy.outcome != Outcome::ok) {
        failed_ = true;
        continue;
      }
      counters.add(Counter::prefix_blocks_copied);
      if (!copy.duplicate) {
        counters.add(Counter::bytes_copied, copy.buffer.size());
        job_.keyspace->count_copy(copy.buffer.size());
      }
      if (contains(fanout_.cards().local(), job_.target)) remember_card(copy.tag, job_.target);
      if (!contains(fanout_.cards().draining(), job_.sources[copy.tag])) continue;
      counters.add(Counter::drained_blocks);
      remember_card(copy.tag, job_.target);
    }
  }
}

// Removes the copies of blocks that were deleted during the copy. A concurrent DELETE may have reached the
// target before the copy did.
Task<> PrefixCopy::delete_stale_copies() {
  for (const Block& block : chunk_) {
    const bool deleted = !block.deletions || block.deletions != deletions_of(block.index);
    if (!deleted) continue;
    skipped_ = true;
    fanout_.batch_for(job_.target, Op::remove).add(job_.keys[block.index], block.index);
    remember_card(block.index, job_.sources[block.index]);
  }
  co_await fanout_.run_round();
}

std::optional<std::uint64_t> PrefixCopy::writes_of(std::uint32_t index) const noexcept {
  const WriteCounters& counters = fanout_.context().write_counters;
  return counters.current(counters.hash(job_.keys[index]));
}

std::optional<std::uint64_t> PrefixCopy::deletions_of(std::uint32_t index) const noexcept {
  const WriteCounters& counters = fanout_.context().write_counters;
  return counters.current(counters.deletion_hash(job_.keys[index]));
}

void PrefixCopy::remember_card(std::uint32_t index, Slot slot) const noexcept {
  fanout_.context().hints.remember(fanout_.hash_of(job_.keys[index]), slot);
}

}  // namespace akv::gateway
