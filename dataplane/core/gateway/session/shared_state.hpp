// State shared by the workers of one dataplane. Every member is constant or thread-safe.
#pragma once

#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "arena/budget.hpp"
#include "arena/fence.hpp"
#include "base/clock.hpp"
#include "base/unique_fd.hpp"
#include "gateway/io/value_copy.hpp"
#include "gateway/io/write_counters.hpp"
#include "gateway/placement/backlog_space.hpp"
#include "gateway/placement/policy.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/handshake.hpp"
#include "gateway/protocol/limits.hpp"
#include "gateway/session/namespaces.hpp"
#include "gateway/session/request_metrics.hpp"
#include "gateway/session/tenants.hpp"
#include "memory/tier.hpp"

namespace akv::gateway {

// The current namespace secrets. current() returns a snapshot, which a later replace() does not change.
class SecretStore {
 public:
  explicit SecretStore(Secrets secrets) { replace(std::move(secrets)); }
  void replace(Secrets secrets);
  [[nodiscard]] std::shared_ptr<const Secrets> current() const;

 private:
  mutable std::mutex mutex_;
  std::shared_ptr<const Secrets> current_;
};

// A client that was refused for its release or wire version. Its namespace is not authenticated.
struct IncompatibleClient {
  std::string namespace_name;
  std::string reason;
  TimePoint refused_at;
};

// The latest distinct refusals of incompatible clients, which the gateway's status reports.
class IncompatibleClients {
 public:
  static constexpr std::size_t kMaxEntries = 8;
  static constexpr std::chrono::seconds kLifetime{60};  // longer than a client waits to reconnect

  // Logs the refusal, unless it repeats a recent one.
  void record(IncompatibleClient client);
  [[nodiscard]] std::vector<IncompatibleClient> recent(TimePoint now) const;

 private:
  mutable std::mutex mutex_;
  std::vector<IncompatibleClient> clients_;  // oldest first
};

// A value that was not stored because of its size.
struct OversizedValue {
  std::string namespace_name;
  std::uint64_t bytes{0};           // 0 if a client before wire version 5 has withheld the value
  std::uint64_t max_value_size{0};  // the setting if the value exceeds it, or 0 if the cards are too small
  TimePoint refused_at;
};

// The largest value that was recently refused, which the gateway's status reports.
class OversizedValues {
 public:
  // An operator looks for the cause of missing hits some time after the last prompt.
  static constexpr std::chrono::minutes kLifetime{10};

  void record(OversizedValue value);
  [[nodiscard]] std::optional<OversizedValue> largest(TimePoint now) const;

 private:
  mutable std::mutex mutex_;
  std::optional<OversizedValue> largest_;
};

// The budgets of all resources that sessions can exhaust.
struct Budgets {
  // These budgets count bytes.
  std::shared_ptr<arena::Budget> arena;
  std::shared_ptr<arena::Budget> hugepages;
  std::shared_ptr<arena::Budget> inline_memory;
  std::shared_ptr<arena::Budget> regions;
  std::shared_ptr<arena::Budget> page_tables;
  // These budgets count objects.
  std::shared_ptr<arena::Budget> mappings;  // arenas and regions, until they are unmapped
  // Open sessions, plus the file descriptors of failed REGISTER requests that are being closed in the
  // background.
  std::shared_ptr<arena::Budget> session_slots;
  std::shared_ptr<arena::Budget> request_keys;  // keys in outstanding requests
};

struct SharedState : Budgets {
  // `memory_bytes` limits the total size of the arenas.
  SharedState(Limits initial_limits, Secrets namespace_secrets, std::uint64_t memory_bytes,
              std::size_t workers);

  // True if several namespaces have secrets. Without secrets, a client can claim any name.
  [[nodiscard]] bool isolates_namespaces() const { return secrets.current()->size() > 1; }
  // Returns the namespace's shares if isolates_namespaces(), and otherwise the whole budgets.
  [[nodiscard]] Budgets budgets_of(const std::string& name);

  const Limits limits;
  SecretStore secrets;
  const UniqueFd pidfd;  // of this process; empty if the kernel refuses pidfd_open
  const arena::Fence fence;
  // The budget of accepted sockets. It exceeds max_sessions to allow for sockets that are being passed to a
  // worker or being closed.
  const std::shared_ptr<arena::Budget> sockets{arena::Budget::make(2 * std::uint64_t{limits.max_sessions})};
  WriteCounters write_counters;
  PendingCopies pending_copies{*inline_memory, write_counters};
  LocationHints hints;
  NamespaceTable namespaces;
  TenantTable tenants{namespaces};
  IncompatibleClients incompatible_clients;
  OversizedValues oversized_values;
  std::vector<Counters> counters;             // per worker
  std::unique_ptr<memory::Tier> memory_tier;  // null without Limits::has_memory_tier
  BacklogSpace backlog;
  RequestLatency latency;
  NamespaceMetrics namespace_metrics;
  DeliveredBytes delivered_bytes;
  std::atomic<std::uint64_t> prefix_copies{0};
  std::atomic<std::uint64_t> sessions{0};
  std::atomic<std::uint64_t> next_session{1};

 private:
  std::mutex shares_mutex_;
  std::map<std::string, Budgets> shares_;
};

// The counters of kCounterNames, summed over the workers, followed by the gauges.
[[nodiscard]] std::vector<std::pair<std::string, std::uint64_t>> collect_stats(const SharedState& state);
// Returns the body of the reply to STATS for `name`, which is a tenant or the namespace that has the counters
// `own`. An isolated namespace gets only its counters, because the totals would reveal the others' hits.
[[nodiscard]] std::string stats_json(const SharedState& state, const std::string& name,
                                     const NamespaceCounters& own, std::uint64_t smallest_card_bytes);

}  // namespace akv::gateway
