#include "gateway/session/tenants.hpp"

#include <utility>
#include <vector>

#include "kv/tenant_names.hpp"

namespace akv::gateway {

std::shared_ptr<const Keyspace> Tenant::keyspace(const KeyspaceSpec& spec, const SharedState& shared,
                                                 const std::shared_ptr<Namespace>& space) {
  const std::lock_guard lock(mutex_);
  if (spec != spec_) {
    keyspace_ = make_keyspace(spec, shared, space, counters);
    spec_ = spec;
  }
  return keyspace_;
}

std::shared_ptr<Tenant> TenantTable::use(const std::string& name, const Parent& parent, TimePoint now) {
  const std::lock_guard lock(mutex_);
  if (const auto found = tenants_.find(name); found != tenants_.end()) {
    Record& record = found->second;
    record.used_at = now;
    record.siblings->splice(record.siblings->end(), *record.siblings, record.in_siblings);
    all_.splice(all_.end(), all_, record.in_all);
    return record.tenant;
  }
  const std::string namespace_name(kv::namespace_of(name));
  if (!make_room(namespace_name, parent.has_secret, now)) return nullptr;
  Recency& siblings = by_namespace_[namespace_name];
  auto& [key, record] = *tenants_.try_emplace(name).first;
  record = {.tenant = std::make_shared<Tenant>(),
            .parent_counters = parent.counters,
            .used_at = now,
            .siblings = &siblings,
            .in_siblings = siblings.insert(siblings.end(), &key),
            .in_all = all_.insert(all_.end(), &key)};
  namespaces_.add_opened_tenant(name);
  return record.tenant;
}

bool TenantTable::make_room(const std::string& namespace_name, bool has_secret, TimePoint now) {
  const auto siblings = by_namespace_.find(namespace_name);
  if (siblings != by_namespace_.end() && siblings->second.size() >= kMaxPerNamespace)
    return forget_oldest(siblings->second, now);
  return all_.size() < kMaxTotal || forget_oldest(all_, now) || has_secret;
}

bool TenantTable::forget_oldest(const Recency& among, TimePoint now) {
  const auto found = tenants_.find(*among.front());
  const Record& record = found->second;
  if (now - record.used_at < kIdleTime) return false;
  record.parent_counters->add(*record.tenant->counters);
  all_.erase(record.in_all);
  record.siblings->erase(record.in_siblings);
  if (record.siblings->empty()) by_namespace_.erase(std::string(kv::namespace_of(found->first)));
  tenants_.erase(found);
  return true;
}

void TenantTable::add_counts(const std::string& name, NamespaceCounters& sum) const {
  const std::lock_guard lock(mutex_);
  if (const auto found = tenants_.find(name); found != tenants_.end())
    sum.add(*found->second.tenant->counters);
  const auto children = by_namespace_.find(name);
  if (children == by_namespace_.end()) return;
  for (const std::string* const child : children->second)
    sum.add(*tenants_.at(*child).tenant->counters);
}

std::map<std::string, NamespaceSnapshot> TenantTable::snapshot(const NamespaceMetrics& namespaces) const {
  std::map<std::string, NamespaceSnapshot> values;
  std::vector<std::pair<std::string, std::shared_ptr<Tenant>>> listed;
  {
    // Under this lock no tenant's counts move to its namespace, where they would be counted twice.
    const std::lock_guard lock(mutex_);
    values = namespaces.snapshot();
    listed.reserve(tenants_.size());
    for (const auto& [name, record] : tenants_)
      listed.emplace_back(name, record.tenant);
  }
  for (const auto& [name, tenant] : listed)
    values.emplace(name, tenant->counters->snapshot());
  return values;
}

}  // namespace akv::gateway
