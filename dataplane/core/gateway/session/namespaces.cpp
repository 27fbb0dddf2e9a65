#include "gateway/session/namespaces.hpp"

#include <sys/eventfd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <system_error>
#include <utility>

#include "kv/tenant_names.hpp"

namespace akv::gateway {
namespace {

// At startup, a namespace's token bucket is filled for this long at max_write_rate. Starting with a full
// bucket would let every restart of the gateway raise the mean rate above the limit.
constexpr std::chrono::nanoseconds kInitialCredit = std::chrono::minutes(1);

// Returns how long `bytes` take at the policy's rate, limited so that sums cannot overflow.
std::chrono::nanoseconds time_to_write(std::uint64_t bytes, const NamespacePolicy& policy) noexcept {
  if (policy.max_write_rate == 0) return {};
  using Seconds = std::chrono::duration<double>;
  const Seconds time(static_cast<double>(bytes) / static_cast<double>(policy.max_write_rate));
  return std::chrono::ceil<std::chrono::nanoseconds>(std::min<Seconds>(time, std::chrono::years(10)));
}

}  // namespace

Namespace::Namespace(NamespacePolicy policy, TimePoint now) noexcept
    : policy_(policy),
      max_credit_(time_to_write(policy.max_write_burst, policy)),
      paid_until_(now - kInitialCredit) {}

// Implements the token bucket with the generic cell rate algorithm. A write may overdraw the bucket, so that
// even a value larger than max_write_burst can be admitted.
bool Namespace::admit_write(std::uint32_t bytes, TimePoint now) noexcept {
  if (policy_.max_write_rate == 0) return true;
  const auto cost = time_to_write(bytes, policy_);
  TimePoint paid_until = paid_until_.load();
  while (paid_until < now) {
    if (paid_until_.compare_exchange_weak(paid_until, std::max(paid_until, now - max_credit_) + cost))
      return true;
  }
  return false;
}

bool Namespace::admit_copy(std::uint32_t bytes, TimePoint now) noexcept {
  if (policy_.max_write_rate == 0) return true;
  const auto reserve = std::min(max_credit_, kInitialCredit) / 2;
  const auto credit = std::min<std::chrono::nanoseconds>(now - paid_until_.load(), max_credit_);
  return credit - time_to_write(bytes, policy_) >= reserve && admit_write(bytes, now);
}

void Namespace::announce(std::uint64_t session_id, std::string text) {
  const std::lock_guard lock(announcements_mutex_);
  announcements_[session_id] = std::move(text);
}

std::string Namespace::withdraw(std::uint64_t session_id) {
  const std::lock_guard lock(announcements_mutex_);
  auto entry = announcements_.extract(session_id);
  return entry ? std::move(entry.mapped()) : std::string();
}

std::map<std::string, std::size_t> Namespace::announcements() const {
  const std::lock_guard lock(announcements_mutex_);
  std::map<std::string, std::size_t> sessions;
  for (const auto& [session_id, text] : announcements_)
    ++sessions[text];
  return sessions;
}

NamespaceTable::NamespaceTable()
    : cleared_(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)), changed_(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  if (!cleared_ || !changed_) throw std::system_error(errno, std::generic_category(), "eventfd");
}

void NamespaceTable::configure(const NamespacePolicies& policies) {
  const std::lock_guard lock(mutex_);
  policies_ = policies;
}

std::shared_ptr<Namespace> NamespaceTable::open(const std::string& name) {
  const std::lock_guard lock(mutex_);
  // Remove namespaces that have no session and no policy. Clients choose the names, so these could
  // accumulate.
  std::erase_if(namespaces_, [this](const auto& item) {
    return item.second.use_count() == 1 && !policies_.contains(item.first);
  });
  if (opened_.size() < kMaxOpened && opened_.insert(name).second) signal_change();
  auto& entry = namespaces_[name];
  if (entry == nullptr)
    entry = std::make_shared<Namespace>(policies_.contains(name) ? policies_.at(name) : NamespacePolicy{},
                                        created_);
  return entry;
}

std::string NamespaceTable::generation(const std::string& name) const {
  const std::lock_guard lock(mutex_);
  return current_generation(name);
}

std::string NamespaceTable::key_generation(const std::string& name) const {
  const std::lock_guard lock(mutex_);
  return joined_generation(name);
}

std::vector<NamespaceStatus> NamespaceTable::status() const {
  const std::lock_guard lock(mutex_);
  std::vector<NamespaceStatus> listed;
  for (const auto& [name, entry] : namespaces_) {
    const auto sessions = static_cast<std::size_t>(entry.use_count() - 1);
    if (sessions != 0) listed.push_back({name, current_generation(name), sessions, entry->announcements()});
  }
  return listed;
}

std::uint8_t NamespaceTable::live_tag(const std::string& name, const kv::Secret& secret) const {
  const std::lock_guard lock(mutex_);
  const auto policy = policies_.find(std::string(kv::namespace_of(name)));
  return kv::generation_tag(joined_generation(name), secret,
                            policy != policies_.end() && policy->second.encrypt);
}

std::set<std::string> NamespaceTable::take_opened() {
  const std::lock_guard lock(mutex_);
  opened_.merge(std::exchange(opened_tenants_, {}));
  return std::exchange(opened_, {});
}

void NamespaceTable::add_opened_tenant(const std::string& name) {
  const std::lock_guard lock(mutex_);
  if (opened_tenants_.size() < kMaxOpenedTenants && opened_tenants_.insert(name).second) signal_change();
}

void NamespaceTable::signal_change() const noexcept {
  ::eventfd_write(changed_.get(), 1);
}

std::optional<std::uint64_t> NamespaceTable::clear(const std::string& name) {
  const std::lock_guard lock(mutex_);
  if (!has_room_for_clear(name)) return std::nullopt;
  nonces_.insert_or_assign(name, kv::random_nonce(shared_generation(name), current_generation(name)));
  if (const auto entry = namespaces_.find(name); entry != namespaces_.end())
    ++entry->second->generation_changes_;
  ::eventfd_write(cleared_.get(), 1);
  signal_change();
  return ++clears_;
}

std::pair<std::uint64_t, ByNamespace> NamespaceTable::pending_clears() const {
  const std::lock_guard lock(mutex_);
  return {clears_, nonces_};
}

void NamespaceTable::add_pending_clears(const ByNamespace& nonces) {
  const std::lock_guard lock(mutex_);
  nonces_.insert(nonces.begin(), nonces.end());
  notify_sessions();
}

void NamespaceTable::replace_pending_clears(const ByNamespace& expected, const ByNamespace& nonces) {
  const std::lock_guard lock(mutex_);
  for (const auto& [name, nonce] : nonces) {
    std::string& pending = nonces_.try_emplace(name, nonce).first->second;
    if (expected.contains(name) && expected.at(name) == pending) pending = nonce;
  }
  notify_sessions();
}

void NamespaceTable::set_shared(std::string default_generation, ByNamespace generations,
                                const ByNamespace& included) {
  const std::lock_guard lock(mutex_);
  std::erase_if(nonces_, [&](const auto& clear) {
    const auto& [name, nonce] = clear;
    if (const auto found = included.find(name); found != included.end() && found->second == nonce)
      return true;
    const auto next = generations.find(name);
    return next != generations.end() && next->second != shared_generation(name) &&
           next->second == current_generation(name);
  });
  default_generation_ = std::move(default_generation);
  shared_generations_.swap(generations);
  notify_sessions();
}

void NamespaceTable::set_histories(ByNamespace histories) {
  const std::lock_guard lock(mutex_);
  histories_.swap(histories);
}

std::string NamespaceTable::history(const std::string& name) const {
  const std::lock_guard lock(mutex_);
  const auto found = histories_.find(name);
  return found != histories_.end() ? found->second : "[]";
}

void NamespaceTable::add_departed(const std::string& name, std::string announcement) {
  if (announcement.empty()) return;
  const std::lock_guard lock(mutex_);
  if (departed_.size() < kMaxDeparted) departed_.emplace_back(name, std::move(announcement));
}

std::vector<std::pair<std::string, std::string>> NamespaceTable::take_departed() {
  const std::lock_guard lock(mutex_);
  return std::exchange(departed_, {});
}

const std::string& NamespaceTable::shared_generation(const std::string& name) const {
  const auto found = shared_generations_.find(name);
  return found != shared_generations_.end() ? found->second : default_generation_;
}

std::string NamespaceTable::current_generation(const std::string& name) const {
  const auto nonce = nonces_.find(name);
  if (nonce == nonces_.end()) return shared_generation(name);
  return kv::next_generation(shared_generation(name), nonce->second);
}

std::string NamespaceTable::joined_generation(const std::string& name) const {
  if (!kv::is_tenant(name)) return current_generation(name);
  return kv::full_name(current_generation(std::string(kv::namespace_of(name))), current_generation(name));
}

bool NamespaceTable::has_room_for_clear(const std::string& name) const {
  if (nonces_.contains(name)) return true;
  std::size_t tenants = 0;
  std::size_t siblings = 0;
  for (const auto& [other, nonce] : nonces_) {
    if (!kv::is_tenant(other)) continue;
    ++tenants;
    if (kv::namespace_of(other) == kv::namespace_of(name)) ++siblings;
  }
  if (!kv::is_tenant(name)) return nonces_.size() - tenants < kMaxPendingClears + adopted_clears_;
  return siblings < kMaxPendingTenantClearsPerNamespace &&
         tenants < kMaxPendingTenantClears + adopted_tenant_clears_;
}

void NamespaceTable::notify_sessions() {
  for (const auto& [name, entry] : namespaces_)
    ++entry->generation_changes_;
  signal_change();
}

}  // namespace akv::gateway
