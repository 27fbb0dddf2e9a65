// The accounts of an eviction policy, grouped by namespace and ranked, so that choosing a victim takes
// logarithmic time however many tenants and namespaces there are.
//
// An envelope has only one id, so the gateways' notices say which namespace an account belongs to. The
// accounts without a notice form one group. Tenants thus gain at most one share among them while their
// notices are on the way, or while their gateway is away after a restart of the card.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "eviction/account.hpp"
#include "nvme/cache_namespaces.hpp"

namespace akv {

// The space that an account's values take, in the bytes that were passed to EvictionPolicy::insert().
struct NamespaceUsage {
  std::uint32_t id{0};
  std::uint64_t live_bytes{0};
  std::uint64_t retired_bytes{0};

  bool operator==(const NamespaceUsage&) const = default;
};

// Not thread-safe.
class Shares {
 public:
  using Time = Account::Time;

  // At this number of notices, those of ids without values are forgotten.
  static constexpr std::size_t kMaxNotices = 4 * nvme::kMaxCacheNamespaces;

  // A copy's ranks would point to the original's accounts.
  Shares() = default;
  Shares(Shares&&) = default;
  Shares& operator=(Shares&&) = default;

  // Returns false if nvme::kMaxCacheNamespaces other ids have values.
  [[nodiscard]] bool has_room_for(std::uint32_t id) const noexcept;
  // Returns the account, which is created if necessary, and marks its ranks as outdated.
  [[nodiscard]] Account& edit(std::uint32_t id);
  // Call this after adding or removing a value. Ranks a new account, and removes an empty one.
  void settle(std::uint32_t id);
  // Moves the account into its namespace's group, and retires the generations that clients cannot reach.
  void announce(const nvme::NamespaceState& state, Time now);

  // Ranks the accounts that were edited since the last call. The next three methods require that, and an
  // account.
  void update_ranks();
  // Returns the largest account of the largest namespace. The least recently used leaf breaks a tie.
  [[nodiscard]] const Account& largest() const noexcept;
  // Returns the account that has the least recently used leaf.
  [[nodiscard]] const Account& oldest() const noexcept { return by_age_.begin()->second->account; }
  // Returns the least recently used leaf of a retired generation, or null if there is none.
  [[nodiscard]] const Account::Use* oldest_retired_leaf() const noexcept;

  // See EvictionPolicy::fits_share(). Only the accounts that were used after `active_since` count.
  [[nodiscard]] bool fits(std::uint32_t id, std::uint64_t bytes, std::uint64_t room,
                          Time active_since) const noexcept;
  // Returns up to `limit` accounts, in ascending order of their ids from `first_id`.
  [[nodiscard]] std::vector<NamespaceUsage> usage(std::uint32_t first_id, std::size_t limit) const;
  // Returns the bytes of the retired generations, as of each account's last ranking. A clear counts at once.
  [[nodiscard]] std::uint64_t retired_bytes() const noexcept { return retired_bytes_; }
  [[nodiscard]] std::uint64_t memory_bytes() const noexcept;
  // Counts how often an account was ranked, which is all the work that depends on the number of accounts.
  [[nodiscard]] std::uint64_t rankings() const noexcept { return rankings_; }

 private:
  // A namespace's id, or nullopt for the accounts without a notice.
  using GroupId = std::optional<std::uint32_t>;

  struct Size {
    std::uint64_t bytes{0};
    Account::Use oldest_leaf;

    // The next to lose a value comes first.
    bool operator<(const Size& other) const noexcept {
      return bytes != other.bytes ? bytes > other.bytes : oldest_leaf < other.oldest_leaf;
    }
  };
  struct Entry;
  struct Group {
    std::uint64_t bytes{0};
    std::map<Size, Entry*> members;

    [[nodiscard]] Size size() const noexcept { return {bytes, members.begin()->first.oldest_leaf}; }
  };
  using Groups = std::map<GroupId, Group>;
  // The keys under which an account was last ranked.
  struct Ranks {
    Groups::iterator group;
    Size size;
    std::uint64_t retired_bytes{0};
    std::optional<Account::Use> retired_leaf;
  };
  struct Entry {
    std::uint32_t id{0};
    bool is_edited{false};
    Account account{};
    std::optional<Ranks> ranks{};
  };
  struct Notice {
    nvme::NamespaceState state;  // of the first name that had the id
    bool collides{false};        // another name has the same id
  };

  [[nodiscard]] GroupId group_of(std::uint32_t id) const noexcept;
  void rank(Entry& entry, GroupId group_id);
  void unrank(Entry& entry);
  void follow_namespace(const nvme::NamespaceState& state, Time now);

  std::map<std::uint32_t, Entry> entries_;  // only accounts that have values
  std::map<std::uint32_t, Notice> notices_;
  std::set<Entry*> edited_;
  Groups groups_;
  std::map<Size, const Group*> by_size_;
  std::map<Account::Use, const Entry*> by_age_;
  Account::Queue retired_leaves_;  // the oldest of each account
  std::uint64_t retired_bytes_{0};
  std::uint64_t rankings_{0};
};

}  // namespace akv
