// State shared by the workers of one dataplane. Every member is constant or thread-safe.
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "arena/budget.hpp"
#include "base/unique_fd.hpp"
#include "gateway/io/generations.hpp"
#include "gateway/placement/policy.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/handshake.hpp"
#include "gateway/protocol/limits.hpp"
#include "gateway/session/namespaces.hpp"
#include "gateway/session/request_metrics.hpp"

namespace akv::gateway {

// The current namespace secrets. A reader keeps the version that it got.
class SecretStore {
 public:
  explicit SecretStore(Secrets secrets) { replace(std::move(secrets)); }
  void replace(Secrets secrets);
  [[nodiscard]] std::shared_ptr<const Secrets> current() const;

 private:
  mutable std::mutex mutex_;
  std::shared_ptr<const Secrets> current_;
};

struct SharedState {
  SharedState(Limits initial_limits, Secrets namespace_secrets, std::uint64_t memory_bytes,
              std::size_t workers);

  const Limits limits;
  SecretStore secrets;
  const UniqueFd pidfd;  // of this process; empty if the kernel refuses pidfd_open
  const std::shared_ptr<arena::Budget> arena;
  const std::shared_ptr<arena::Budget> inline_memory;
  const std::shared_ptr<arena::Budget> regions;
  const std::shared_ptr<arena::Budget> hugepages{arena::Budget::make(limits.hugepage_bytes)};
  Generations generations;
  LocationHints hints;
  NamespaceTable namespaces;
  std::vector<Counters> counters;  // per worker
  RequestLatency latency;
  NamespaceMetrics namespace_metrics;
  std::atomic<std::uint64_t> prefix_copies{0};
  std::atomic<std::uint64_t> sessions{0};
  std::atomic<std::uint64_t> next_session{1};
};

// The counters of kCounterNames, summed over the workers, followed by the gauges.
[[nodiscard]] std::vector<std::pair<std::string, std::uint64_t>> collect_stats(const SharedState& state);
[[nodiscard]] std::string stats_json(const SharedState& state);

}  // namespace akv::gateway
