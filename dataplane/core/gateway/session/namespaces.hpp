// Per-namespace state that all sessions share: policy, generation and write budget (docs/guide/security.md).
#pragma once

#include <atomic>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "base/unique_fd.hpp"
#include "kv/keys.hpp"

namespace akv::gateway {

struct NamespacePolicy {
  bool encrypt{false};
  std::uint64_t max_write_rate{0};   // bytes/s; 0 is unlimited
  std::uint64_t max_write_burst{0};  // size of the rate limit's token bucket, in bytes
};

using NamespacePolicies = std::map<std::string, NamespacePolicy>;
using ByNamespace = std::map<std::string, std::string>;

// Thread-safe.
class Namespace {
 public:
  // `now` is the time from which the token bucket of the write rate limit fills.
  Namespace(NamespacePolicy policy, TimePoint now) noexcept;

  [[nodiscard]] const NamespacePolicy& policy() const noexcept { return policy_; }
  // Returns a counter that grows whenever NamespaceTable::generation() may have changed. Reading the counter
  // is cheap enough for every request.
  [[nodiscard]] std::uint64_t generation_changes() const noexcept { return generation_changes_.load(); }
  // Charges a write to the rate limit. Returns false, and charges nothing, if the token bucket is empty. An
  // admitted write may overdraw the bucket.
  [[nodiscard]] bool admit_write(std::uint32_t bytes, TimePoint now) noexcept;
  // Like admit_write(), for a copy from another server. Copies leave a reserve in the bucket for new blocks.
  [[nodiscard]] bool admit_copy(std::uint32_t bytes, TimePoint now) noexcept;

  // Keeps the body of a session's latest ANNOUNCE until withdraw(). dataplane/fingerprints.py parses the
  // body.
  void announce(std::uint64_t session_id, std::string text);
  // Returns the text that the session had announced, which is empty if there was none.
  std::string withdraw(std::uint64_t session_id);
  // Returns each announced text with the number of sessions that announced it.
  [[nodiscard]] std::map<std::string, std::size_t> announcements() const;

 private:
  friend class NamespaceTable;

  const NamespacePolicy policy_;
  const std::chrono::nanoseconds max_credit_;
  std::atomic<std::uint64_t> generation_changes_{0};
  std::atomic<TimePoint> paid_until_;  // when the admitted writes would complete at exactly max_write_rate
  mutable std::mutex announcements_mutex_;
  std::map<std::uint64_t, std::string> announcements_;
};

struct NamespaceStatus {
  std::string name;
  std::string generation;
  std::size_t sessions{0};
  std::map<std::string, std::size_t> announcements;
};

// The namespaces and their generations. A generation is part of every card key, so a new generation makes all
// stored blocks unreachable. A namespace normally uses the cluster's shared generation. A clear on this
// gateway is pending until the shared generation includes it. Meanwhile the namespace uses a private
// generation: the shared generation hashed with a nonce (docs/internals/architecture.md#clears).
// dataplane/generations.py saves this state. A tenant has a generation and clears of its own, under its full
// name. Thread-safe.
class NamespaceTable {
 public:
  // Limits the pending clears that were made on this gateway.
  static constexpr std::size_t kMaxPendingClears = 4096;
  // Tenants' clears have separate limits. The one per namespace includes the clears adopted from peers.
  static constexpr std::size_t kMaxPendingTenantClears = 8192;
  static constexpr std::size_t kMaxPendingTenantClearsPerNamespace = 4096;
  static constexpr std::size_t kMaxDeparted = 64;
  static constexpr std::size_t kMaxOpened = 4096;
  static constexpr std::size_t kMaxOpenedTenants = 65'536;

  NamespaceTable();  // throws std::system_error

  // Call before the first open().
  void configure(const NamespacePolicies& policies);

  // Returns the namespace, and creates it if needed. Each copy of the returned pointer counts as one session.
  [[nodiscard]] std::shared_ptr<Namespace> open(const std::string& name);
  [[nodiscard]] std::string generation(const std::string& name) const;
  // Returns the text on which the card keys depend. For a tenant, it joins the namespace's generation and the
  // tenant's own as a full name does, so that a clear of either changes the keys.
  [[nodiscard]] std::string key_generation(const std::string& name) const;
  // The namespaces that have a session.
  [[nodiscard]] std::vector<NamespaceStatus> status() const;
  // Returns the kv::generation_tag() of the values that clients can reach with the namespace's `secret`.
  [[nodiscard]] std::uint8_t live_tag(const std::string& name, const kv::Secret& secret) const;
  // Returns the namespaces in which a session has opened since the previous call, up to kMaxOpened, and the
  // tenants that have come into use, up to kMaxOpenedTenants.
  [[nodiscard]] std::set<std::string> take_opened();
  void add_opened_tenant(const std::string& name);
  // A non-blocking eventfd that is signalled when a result of live_tag() or take_opened() may have changed.
  [[nodiscard]] int change_fd() const noexcept { return changed_.get(); }
  void signal_change() const noexcept;

  // Switches a namespace or a tenant to a new private generation. Returns the clear's sequence number, or
  // nullopt if too many of its kind have a pending clear.
  [[nodiscard]] std::optional<std::uint64_t> clear(const std::string& name);
  // A non-blocking eventfd that clear() signals.
  [[nodiscard]] int clear_fd() const noexcept { return cleared_.get(); }
  // Returns the sequence number of the latest clear, and the nonce of each pending clear.
  [[nodiscard]] std::pair<std::uint64_t, ByNamespace> pending_clears() const;
  // Adds pending clears with the given nonces. A namespace that already has a pending clear keeps its nonce.
  void add_pending_clears(const ByNamespace& nonces);
  // Like add_pending_clears(), but also replaces a pending clear whose nonce is the one in `expected`.
  void replace_pending_clears(const ByNamespace& expected, const ByNamespace& nonces);
  // Exempts this many pending clears from kMaxPendingClears and kMaxPendingTenantClears, so that peers cannot
  // use up the clients' limits.
  void set_adopted_clears(std::size_t namespaces, std::size_t tenants) noexcept {
    adopted_clears_ = namespaces;
    adopted_tenant_clears_ = tenants;
  }
  // Records that all clears up to sequence number `number` are saved, and will survive a crash.
  void set_saved(std::uint64_t number) noexcept { saved_ = number; }
  [[nodiscard]] std::uint64_t saved() const noexcept { return saved_; }

  // Replaces the shared generations. Namespaces that are not in `generations` use `default_generation`. A
  // clear is no longer pending if its nonce is in `included`, or if its private generation has become the
  // shared generation.
  void set_shared(std::string default_generation, ByNamespace generations, const ByNamespace& included);

  // Replaces the texts that dataplane/engine_history.py prepares for the clients of each namespace.
  void set_histories(ByNamespace histories);
  [[nodiscard]] std::string history(const std::string& name) const;
  // Keeps a closed session's announcement for the history, because a short job can end between two calls of
  // status(). At most kMaxDeparted announcements wait for take_departed(), which returns pairs of a
  // namespace and an announcement.
  void add_departed(const std::string& name, std::string announcement);
  [[nodiscard]] std::vector<std::pair<std::string, std::string>> take_departed();

 private:
  [[nodiscard]] const std::string& shared_generation(const std::string& name) const;
  [[nodiscard]] std::string current_generation(const std::string& name) const;
  [[nodiscard]] std::string joined_generation(const std::string& name) const;
  [[nodiscard]] bool has_room_for_clear(const std::string& name) const;
  void notify_sessions();

  const TimePoint created_{monotonic_now()};
  mutable std::mutex mutex_;
  std::map<std::string, std::shared_ptr<Namespace>> namespaces_;
  NamespacePolicies policies_;
  std::string default_generation_;
  ByNamespace shared_generations_;
  ByNamespace nonces_;
  ByNamespace histories_;
  std::vector<std::pair<std::string, std::string>> departed_;
  std::uint64_t clears_{0};
  std::atomic<std::uint64_t> saved_{0};
  std::atomic<std::size_t> adopted_clears_{0};
  std::atomic<std::size_t> adopted_tenant_clears_{0};
  std::set<std::string> opened_;
  std::set<std::string> opened_tenants_;
  UniqueFd cleared_;
  UniqueFd changed_;
};

}  // namespace akv::gateway
