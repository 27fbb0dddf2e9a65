#include "gateway/session/shared_state.hpp"

#include <unistd.h>

#include "base/erasure.hpp"
#include "base/events.hpp"
#include "base/guarded_memory.hpp"
#include "base/pidfd.hpp"
#include "kv/tenant_names.hpp"
#include "nvme/value_age.hpp"

namespace akv::gateway {

void SecretStore::replace(Secrets secrets) {
  const std::lock_guard lock(mutex_);
  current_ = std::make_shared<const Secrets>(std::move(secrets));
}

std::shared_ptr<const Secrets> SecretStore::current() const {
  const std::lock_guard lock(mutex_);
  return current_;
}

void IncompatibleClients::record(IncompatibleClient client) {
  const std::lock_guard lock(mutex_);
  std::erase_if(clients_,
                [&](const auto& other) { return client.refused_at - other.refused_at > kLifetime; });
  const auto repeats = std::erase_if(clients_, [&](const auto& other) {
    return other.namespace_name == client.namespace_name && other.reason == client.reason;
  });
  if (repeats == 0)
    log_event(Level::warning, "client_refused",
              {{"namespace", client.namespace_name}, {"reason", client.reason}});
  if (clients_.size() == kMaxEntries) clients_.erase(clients_.begin());
  clients_.push_back(std::move(client));
}

std::vector<IncompatibleClient> IncompatibleClients::recent(TimePoint now) const {
  const std::lock_guard lock(mutex_);
  auto clients = clients_;
  std::erase_if(clients, [now](const auto& client) { return now - client.refused_at > kLifetime; });
  return clients;
}

void OversizedValues::record(OversizedValue value) {
  const std::lock_guard lock(mutex_);
  // Replacing a record before it expires leaves no gap in the status while smaller values are refused.
  const bool is_outdated = !largest_ || value.refused_at - largest_->refused_at > kLifetime / 2;
  if (is_outdated || value.bytes >= largest_->bytes) largest_ = std::move(value);
}

std::optional<OversizedValue> OversizedValues::largest(TimePoint now) const {
  const std::lock_guard lock(mutex_);
  return largest_ && now - largest_->refused_at <= kLifetime ? largest_ : std::nullopt;
}

SharedState::SharedState(Limits initial_limits, Secrets namespace_secrets, std::uint64_t memory_bytes,
                         std::size_t workers)
    : Budgets{.arena = arena::Budget::make(memory_bytes),
              .hugepages = arena::Budget::make(initial_limits.hugepage_bytes),
              .inline_memory = arena::Budget::make(initial_limits.inline_bytes),
              .regions = arena::Budget::make(initial_limits.region_bytes),
              .page_tables = arena::Budget::make(initial_limits.page_table_bytes),
              .mappings = arena::Budget::make(GuardedMapping::kMaxMappings),
              .session_slots = arena::Budget::make(initial_limits.max_sessions),
              .request_keys = arena::Budget::make(initial_limits.max_keys)},
      limits(initial_limits),
      secrets(std::move(namespace_secrets)),
      pidfd(open_pidfd(::getpid())),
      counters(workers) {
  if (limits.max_age.count() != 0) erases_used_buffers = true;
  if (limits.has_memory_tier) {
    // A worker copies values faster than one thread faults small pages in.
    memory_tier =
        std::make_unique<memory::Tier>(counters.front().cell(Counter::memory_bytes_reclaimed), 2 * workers,
                                       memory::Tier::installed_bytes(), nvme::served_age(limits.max_age));
  }
  if (!pidfd)
    log_event(Level::warning, "pidfd_unavailable", {{"fix", "use Linux 5.3 or newer and allow pidfd_open"}});
}

Budgets SharedState::budgets_of(const std::string& name) {
  if (!isolates_namespaces()) return static_cast<const Budgets&>(*this);
  const std::lock_guard lock(shares_mutex_);
  Budgets& shares = shares_[name];
  if (shares.arena == nullptr) {
    shares = {.arena = arena->make_share(),
              .hugepages = hugepages->make_share(),
              .inline_memory = inline_memory->make_share(),
              .regions = regions->make_share(),
              .page_tables = page_tables->make_share(),
              .mappings = mappings->make_share(),
              .session_slots = session_slots->make_share(),
              .request_keys = request_keys->make_share()};
  }
  return shares;
}

std::vector<std::pair<std::string, std::uint64_t>> collect_stats(const SharedState& state) {
  // A block is counted before it leaves the backlog, so with this order it is never missing from both.
  const BacklogSpace::Usage backlog = state.backlog.usage();
  std::vector<std::pair<std::string, std::uint64_t>> stats;
  for (std::size_t i = 0; i < kCounterNames.size(); ++i) {
    std::uint64_t sum = 0;
    for (const Counters& worker : state.counters)
      sum += worker.get(static_cast<Counter>(i));
    stats.emplace_back(kCounterNames[i], sum);
  }
  stats.emplace_back("sessions", state.sessions.load(std::memory_order_relaxed));
  stats.emplace_back("prefix_copies_pending",
                     state.prefix_copies.load(std::memory_order_relaxed) + backlog.blocks);
  stats.emplace_back("arena_bytes", state.arena->used());
  stats.emplace_back("arena_limit_bytes", state.arena->limit());
  stats.emplace_back("inline_bytes", state.inline_memory->used());
  stats.emplace_back("region_bytes", state.regions->used());
  stats.emplace_back("region_limit_bytes", state.regions->limit());
  const memory::Tier* const tier = state.memory_tier.get();
  stats.emplace_back("memory_tier_bytes", tier != nullptr ? tier->used_bytes() : 0);
  stats.emplace_back("memory_tier_ready_bytes", tier != nullptr ? tier->ready_bytes() : 0);
  stats.emplace_back("memory_tier_limit_bytes", tier != nullptr ? tier->capacity() : 0);
  stats.emplace_back("backlog_blocks", backlog.blocks);
  stats.emplace_back("backlog_bytes", backlog.bytes);
  stats.emplace_back("backlog_limit_bytes", tier != nullptr ? BacklogSpace::limit_bytes(*tier) : 0);
  return stats;
}

std::string stats_json(const SharedState& state, const std::string& name, const NamespaceCounters& own,
                       std::uint64_t smallest_card_bytes) {
  auto stats = collect_stats(state);
  if (kv::is_tenant(name) || state.isolates_namespaces()) {
    NamespaceCounters sum;
    if (!kv::is_tenant(name)) sum.add(own);
    state.tenants.add_counts(name, sum);
    const CounterValues values = sum.snapshot().counters;
    stats.assign(values.begin(), values.end());
  }
  stats.emplace_back("smallest_card_bytes", smallest_card_bytes);
  std::string text = "{";
  // Names are identifiers and values are numbers, so nothing needs escaping.
  for (const auto& [counter, value] : stats) {
    text += text.size() > 1 ? ",\"" : "\"";
    text += counter + "\":" + std::to_string(value);
  }
  return text + "}";
}

}  // namespace akv::gateway
