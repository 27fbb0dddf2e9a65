#include "gateway/io/cached_reads.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

namespace akv::gateway {
namespace {

// Small enough that a copied chunk is still in the L1 cache when it is checksummed.
constexpr std::size_t kChunkBytes = std::size_t{16} << 10U;

Outcome copy_value(std::span<const std::byte> value, Entry& entry) {
  entry.value_length = static_cast<std::uint32_t>(value.size());
  if (value.size() > entry.buffer.size()) return Outcome::too_small;
  // Not memcpy: a client may give the leader and a follower overlapping buffers.
  std::memmove(entry.buffer.data(), value.data(), value.size());
  return entry.memory_lost() ? Outcome::memory_lost : Outcome::ok;
}

// Returns the follower's outcome, or pending if it has to read the block itself.
Outcome share_result(const EntryRef& source, BatchEntry& follower) {
  const BatchEntry& leader = source.entry();
  if (leader.outcome == Outcome::ok) {
    const Outcome outcome = copy_value(leader.buffer.first(leader.value_length), follower);
    // The leader's client can modify its buffer at any time, so the copy is verified again.
    const bool modified =
        outcome == Outcome::ok && crc32c(follower.buffer.first(leader.value_length)) != leader.value_crc;
    return modified ? Outcome::pending : outcome;
  }
  if (leader.outcome == Outcome::too_small) {
    follower.value_length = leader.value_length;
    return leader.value_length > follower.buffer.size() ? Outcome::too_small : Outcome::pending;
  }
  const bool caused_by_client = source.batch->cancelled || leader.outcome == Outcome::memory_lost ||
                                (leader.mismatch == kv::Mismatch::payload_crc && leader.region != nullptr);
  if (caused_by_client) return Outcome::pending;
  follower.mismatch = leader.mismatch;
  return leader.outcome;
}

}  // namespace

BlockId CachedReads::id_of(const EntryRef& target) const noexcept {
  const kv::EngineKey& key = target.entry().key;
  return {.key = key,
          .keyspace = target.batch->keyspace->id,
          .channel = channel_,
          .key_hash = generations_.hash(key)};
}

bool CachedReads::try_get(const EntryRef& target) {
  const BlockId id = id_of(target);
  BatchEntry& entry = target.entry();
  const TimePoint now = reactor_.now();
  if (const auto slot = cache_.find(id, generations_, now)) {
    cache_.touch(*slot);
    entry.served_by = ServedBy::cache;
    completions_.resolve(target, copy_value(cache_.bytes(*slot), entry));
    return true;
  }
  const auto generation = generations_.current(id.key_hash);
  if (!generation) return false;
  const auto [position, inserted] =
      singleflights_.try_emplace(id.key_hash, Singleflight{id, *generation, now + ttl_, {}});
  Singleflight& flight = position->second;
  entry.leader = inserted;
  if (inserted || flight.generation != *generation || flight.id != id || now >= flight.expires) return false;
  flight.followers.push_back(target);
  return true;
}

bool CachedReads::try_exists(const EntryRef& target) {
  if (!cache_.find(id_of(target), generations_, reactor_.now())) return false;
  target.entry().served_by = ServedBy::cache;
  completions_.resolve(target, Outcome::ok);
  return true;
}

bool CachedReads::unchanged_since_read(const BlockId& id) const {
  return generations_.current(id.key_hash) == singleflights_.at(id.key_hash).generation;
}

CachedReads::Fill CachedReads::begin_fill(const EntryRef& target, std::span<const std::byte> source) {
  const bool cacheable = target.entry().leader && unchanged_since_read(id_of(target));
  return {.source = source,
          .slot = cacheable ? cache_.reserve(static_cast<std::uint32_t>(source.size())) : std::nullopt};
}

void CachedReads::advance(Fill& fill, std::size_t end) {
  while (fill.processed < end) {
    auto chunk = fill.source.subspan(fill.processed, std::min(kChunkBytes, end - fill.processed));
    if (fill.slot) {
      const auto copy = cache_.bytes(*fill.slot).subspan(fill.processed, chunk.size());
      std::memcpy(copy.data(), chunk.data(), chunk.size());
      chunk = copy;
    }
    fill.crc.update(chunk);
    fill.processed += chunk.size();
  }
}

void CachedReads::commit(Fill& fill, const EntryRef& target) {
  if (!fill.slot) return;
  const BlockId id = id_of(target);
  if (!unchanged_since_read(id)) return discard(fill);
  const Singleflight& flight = singleflights_.at(id.key_hash);
  cache_.commit(*std::exchange(fill.slot, std::nullopt), id, flight.generation, flight.expires);
}

void CachedReads::discard(Fill& fill) {
  if (const auto slot = std::exchange(fill.slot, std::nullopt)) cache_.cancel(*slot);
}

void CachedReads::end_sharing(const EntryRef& leader) {
  --leader.batch->sharing;
  completions_.check_done(*leader.batch);
}

std::vector<std::shared_ptr<Batch>> CachedReads::serve_followers(std::size_t max_bytes) {
  for (const EntryRef& leader : completions_.leaders) {
    auto followers =
        std::move(singleflights_.extract(generations_.hash(leader.entry().key)).mapped().followers);
    if (followers.empty()) {
      end_sharing(leader);
    } else {
      handoffs_.push_back({.leader = leader, .followers = std::move(followers)});
    }
  }
  completions_.leaders.clear();

  std::vector<std::shared_ptr<Batch>> retrying;
  std::size_t copied = 0;
  for (; !handoffs_.empty(); handoffs_.pop_front()) {
    Handoff& handoff = handoffs_.front();
    for (; handoff.next < handoff.followers.size(); ++handoff.next) {
      if (copied > max_bytes) return retrying;
      const EntryRef& follower = handoff.followers[handoff.next];
      if (follower.entry().resolved()) continue;  // cancelled; its buffer is no longer ours
      const Outcome outcome = share_result(handoff.leader, follower.entry());
      copied += follower.entry().value_length;
      if (outcome == Outcome::pending) {
        follower.batch->retries.push_back(follower.index);
        retrying.push_back(follower.batch);
      } else {
        follower.entry().served_by = ServedBy::concurrent_get;
        completions_.resolve(follower, outcome);
      }
    }
    end_sharing(handoff.leader);
  }
  return retrying;
}

}  // namespace akv::gateway
