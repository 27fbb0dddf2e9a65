// Serves reads without a card command: from the read cache, or from a concurrent GET of the same block
// (singleflight). In a singleflight the first GET is the leader and the others are followers.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <unordered_map>
#include <vector>

#include "base/crc32c.hpp"
#include "base/reactor.hpp"
#include "gateway/cache/read_cache.hpp"
#include "gateway/io/batch.hpp"

namespace akv::gateway {

// One per card channel. Not thread-safe.
class CachedReads {
 public:
  // A read from the card serves later GETs for `ttl`, counted from its start.
  CachedReads(ReadCache& cache, const Generations& generations, Completions& completions,
              std::uint64_t channel, const Reactor& reactor, std::chrono::milliseconds ttl) noexcept
      : cache_(cache),
        generations_(generations),
        completions_(completions),
        channel_(channel),
        reactor_(reactor),
        ttl_(ttl) {}

  // Returns true if the entry needs no command: it was resolved from the cache or has become a follower.
  [[nodiscard]] bool try_get(const EntryRef& target);
  // Resolves the entry and returns true if the block is cached.
  [[nodiscard]] bool try_exists(const EntryRef& target);

  // Checksums a value as it arrives and copies it into the cache if possible. The checksum then covers the
  // copy, because the client can modify its own buffer at any time.
  struct Fill {
    std::span<const std::byte> source;
    std::optional<ReadCache::Slot> slot;
    std::size_t processed{0};
    Crc32c crc{};
  };
  [[nodiscard]] Fill begin_fill(const EntryRef& target, std::span<const std::byte> source);
  // Processes the value up to byte offset `end`.
  void advance(Fill& fill, std::size_t end);
  // Publishes the copy of a verified value.
  void commit(Fill& fill, const EntryRef& target);
  // Frees the copy unless it was published.
  void discard(Fill& fill);

  // Passes the results of resolved leaders to their followers, stopping after about `max_bytes` of copying.
  // Returns the batches that have new entries in `retries`.
  [[nodiscard]] std::vector<std::shared_ptr<Batch>> serve_followers(std::size_t max_bytes);
  [[nodiscard]] bool has_unserved_followers() const noexcept { return !handoffs_.empty(); }

 private:
  struct Singleflight {
    BlockId id;
    std::uint64_t generation{0};  // when the leader started; a GET that follows a write cannot join
    TimePoint expires;
    std::vector<EntryRef> followers;
  };
  struct Handoff {
    EntryRef leader;
    std::vector<EntryRef> followers;
    std::size_t next{0};
  };

  [[nodiscard]] BlockId id_of(const EntryRef& target) const noexcept;
  [[nodiscard]] bool unchanged_since_read(const BlockId& id) const;
  void end_sharing(const EntryRef& leader);

  ReadCache& cache_;
  const Generations& generations_;
  Completions& completions_;
  std::uint64_t channel_;
  const Reactor& reactor_;
  std::chrono::milliseconds ttl_;
  std::unordered_map<std::uint64_t, Singleflight> singleflights_;  // by key hash
  std::deque<Handoff> handoffs_;
};

}  // namespace akv::gateway
