// State shared by the workers of one engine. Every member is constant or thread-safe.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "arena/budget.hpp"
#include "base/unique_fd.hpp"
#include "gateway/cache/read_cache.hpp"
#include "gateway/placement/policy.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/handshake.hpp"
#include "gateway/protocol/limits.hpp"
#include "gateway/session/namespaces.hpp"

namespace akv::gateway {

struct SharedState {
  // Read caches may use up to `cache_bytes` of `memory_bytes` while session arenas do not need them.
  SharedState(Limits engine_limits, Secrets namespace_secrets, std::uint64_t memory_bytes,
              std::size_t workers, std::uint64_t cache_bytes = 0);

  const Limits limits;
  const Secrets secrets;
  const UniqueFd pidfd;  // of this process; empty if the kernel refuses pidfd_open
  const std::shared_ptr<arena::Budget> arena;
  const std::shared_ptr<arena::Budget> inline_memory;
  const std::shared_ptr<arena::Budget> regions;
  CacheQuota cache;
  Generations generations;
  LocationHints hints;
  NamespaceTable namespaces;
  std::vector<Counters> counters;  // per worker
  std::atomic<std::uint64_t> prefix_copies{0};
  std::atomic<std::uint64_t> sessions{0};
  std::atomic<std::uint64_t> next_session{1};
};

// Every counter and gauge by name, summed over the workers.
[[nodiscard]] std::vector<std::pair<std::string, std::uint64_t>> collect_stats(const SharedState& state);
[[nodiscard]] std::string stats_json(const SharedState& state);

}  // namespace akv::gateway
