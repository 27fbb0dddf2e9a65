// The tenants that are in use on this gateway, with their counters and keys.
#pragma once

#include <chrono>
#include <cstddef>
#include <list>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <unordered_map>

#include "base/clock.hpp"
#include "gateway/session/keyspaces.hpp"
#include "gateway/session/request_metrics.hpp"

namespace akv::gateway {

// All sessions share one Tenant, so that memory does not grow with the product of sessions and tenants.
// Thread-safe.
class Tenant {
 public:
  // Returns the tenant's Keyspace, which is rebuilt if `spec` has changed. See make_keyspace().
  [[nodiscard]] std::shared_ptr<const Keyspace> keyspace(const KeyspaceSpec& spec, const SharedState& shared,
                                                         const std::shared_ptr<Namespace>& space);

  const std::shared_ptr<NamespaceCounters> counters{std::make_shared<NamespaceCounters>()};

 private:
  std::mutex mutex_;
  KeyspaceSpec spec_;
  std::shared_ptr<const Keyspace> keyspace_;
};

// A full table forgets its least recently used tenant for a new one, if that tenant is idle. A forgotten
// tenant keeps its blocks. Its counts move to its namespace, so that the namespace's totals never fall.
// Thread-safe.
class TenantTable {
 public:
  static constexpr std::size_t kMaxPerNamespace = 1024;
  // Refuses tenants only without secrets, because clients can then choose any number of namespaces.
  static constexpr std::size_t kMaxTotal = 16 * kMaxPerNamespace;
  static constexpr std::chrono::minutes kIdleTime{10};

  // The namespace on whose behalf a session uses a tenant.
  struct Parent {
    const std::shared_ptr<NamespaceCounters>& counters;
    bool has_secret;
  };

  // New tenants are reported to NamespaceTable::take_opened().
  explicit TenantTable(NamespaceTable& namespaces) noexcept : namespaces_(namespaces) {}

  // Returns the tenant with this full name, and adds it if it is new. Returns null if there is no room.
  [[nodiscard]] std::shared_ptr<Tenant> use(const std::string& name, const Parent& parent, TimePoint now);
  // Adds the counts of the tenant with this full name to `sum`, or those of all tenants of a namespace.
  void add_counts(const std::string& name, NamespaceCounters& sum) const;
  // Returns the counters of all namespaces, and of all tenants by their full names.
  [[nodiscard]] std::map<std::string, NamespaceSnapshot> snapshot(const NamespaceMetrics& namespaces) const;

 private:
  using Recency = std::list<const std::string*>;  // keys of `tenants_`, least recently used first
  struct Record {
    std::shared_ptr<Tenant> tenant;
    std::shared_ptr<NamespaceCounters> parent_counters;
    TimePoint used_at;
    Recency* siblings;
    Recency::iterator in_siblings;
    Recency::iterator in_all;
  };

  [[nodiscard]] bool make_room(const std::string& namespace_name, bool has_secret, TimePoint now);
  [[nodiscard]] bool forget_oldest(const Recency& among, TimePoint now);

  NamespaceTable& namespaces_;
  mutable std::mutex mutex_;
  std::unordered_map<std::string, Record> tenants_;
  std::map<std::string, Recency> by_namespace_;  // without empty lists
  Recency all_;
};

}  // namespace akv::gateway
