#include "eviction/shares.hpp"

#include <algorithm>

namespace akv {
namespace {

// Estimated size of a node of a std::set or std::map with small elements, including malloc overhead.
constexpr std::uint64_t kTreeNodeBytes = 64;
constexpr std::uint64_t kTreeNodesPerAccount = 8;

}  // namespace

bool Shares::has_room_for(std::uint32_t id) const noexcept {
  return entries_.size() < nvme::kMaxCacheNamespaces || entries_.contains(id);
}

Account& Shares::edit(std::uint32_t id) {
  Entry& entry = entries_.try_emplace(id, id).first->second;
  if (!std::exchange(entry.is_edited, true)) edited_.insert(&entry);
  return entry.account;
}

void Shares::settle(std::uint32_t id) {
  Entry& entry = entries_.at(id);
  if (entry.account.bytes == 0) {
    unrank(entry);
    edited_.erase(&entry);
    entries_.erase(id);
  } else if (!entry.ranks) {
    rank(entry, group_of(id));
  }
}

void Shares::announce(const nvme::NamespaceState& state, Time now) {
  if (notices_.size() >= kMaxNotices)
    std::erase_if(notices_, [this](const auto& item) { return !entries_.contains(item.first); });
  const auto [position, is_new] = notices_.try_emplace(state.id, state);
  Notice& notice = position->second;
  const bool has_new_tag = is_new || state.live_tag != notice.state.live_tag;
  if (state.name_check == 0) {
    // A gateway of an earlier release takes a tenant for a namespace, and so computes a wrong tag.
    if (notice.state.is_tenant()) return;
    notice.state.live_tag = state.live_tag;
  } else if (notice.state.name_check == 0 || notice.state.name_check == state.name_check) {
    notice.state = state;
  } else {
    notice.collides = true;
  }
  if (const auto found = entries_.find(state.id); found != entries_.end()) {
    // The values of colliding names cannot be told apart, so neither name's clear retires any.
    for (auto& [tag, generation] : edit(state.id).generations)
      generation.set_live(notice.collides || tag == state.live_tag, now);
    rank(found->second, notice.state.parent_id);
  }
  if (has_new_tag && !notice.collides && !state.is_tenant()) follow_namespace(state, now);
}

// Applies a namespace's clear to its tenants, because the gateway that announced them may be gone.
void Shares::follow_namespace(const nvme::NamespaceState& state, Time now) {
  const auto group = groups_.find(state.id);
  if (group == groups_.end()) return;
  for (const auto& [size, member] : group->second.members) {
    const auto& [tenant, collides] = notices_.at(member->id);
    if (!tenant.is_tenant() || collides || !member->account.generations.contains(tenant.live_tag)) continue;
    edit(member->id).generations.at(tenant.live_tag).set_live(tenant.parent_tag == state.live_tag, now);
  }
  update_ranks();
}

void Shares::update_ranks() {
  for (Entry* const entry : edited_) {
    entry->is_edited = false;
    rank(*entry, entry->ranks->group->first);
  }
  edited_.clear();
}

const Account& Shares::largest() const noexcept {
  return by_size_.begin()->second->members.begin()->second->account;
}

const Account::Use* Shares::oldest_retired_leaf() const noexcept {
  return retired_leaves_.empty() ? nullptr : &*retired_leaves_.begin();
}

// Only the largest account of the largest namespace loses values. Each sibling therefore keeps up to `bytes`
// too, and each other namespace keeps up to as much as this one then has.
bool Shares::fits(std::uint32_t id, std::uint64_t bytes, std::uint64_t room,
                  Time active_since) const noexcept {
  const auto own = groups_.find(group_of(id));
  const std::uint64_t siblings = own != groups_.end() ? own->second.members.size() : 0;
  // Most values are so small that they fit whatever the others hold.
  if (bytes <= room / (siblings + 1) / (groups_.size() + 1)) return true;
  const auto kept_by = [&](const Entry& entry) {
    return entry.id != id && entry.account.last_use > active_since ? entry.account.live_bytes() : 0;
  };
  std::uint64_t share = bytes;
  if (own != groups_.end()) {
    for (const auto& [size, member] : own->second.members)
      share += std::min(kept_by(*member), bytes);
  }
  std::uint64_t needed = share;
  for (auto group = groups_.begin(); group != groups_.end() && needed <= room; ++group) {
    if (group == own) continue;
    std::uint64_t kept = 0;
    for (const auto& [size, member] : group->second.members) {
      kept += kept_by(*member);
      if (kept >= share) break;
    }
    needed += std::min(kept, share);
  }
  return needed <= room;
}

std::vector<NamespaceUsage> Shares::usage(std::uint32_t first_id, std::size_t limit) const {
  std::vector<NamespaceUsage> found;
  for (auto next = entries_.lower_bound(first_id); next != entries_.end() && found.size() < limit; ++next) {
    const Account& account = next->second.account;
    const std::uint64_t live = account.live_bytes();
    found.push_back({.id = next->first, .live_bytes = live, .retired_bytes = account.bytes - live});
  }
  return found;
}

std::uint64_t Shares::memory_bytes() const noexcept {
  return entries_.size() * (sizeof(Entry) + kTreeNodesPerAccount * kTreeNodeBytes) +
         notices_.size() * kTreeNodeBytes;
}

Shares::GroupId Shares::group_of(std::uint32_t id) const noexcept {
  const auto notice = notices_.find(id);
  return notice != notices_.end() ? GroupId(notice->second.state.parent_id) : std::nullopt;
}

void Shares::rank(Entry& entry, GroupId group_id) {
  ++rankings_;
  unrank(entry);
  const auto [position, is_new] = groups_.try_emplace(group_id);
  Group& group = position->second;
  Ranks& ranks = entry.ranks.emplace(position, Size{entry.account.bytes, *entry.account.oldest_leaf()});
  if (!is_new) by_size_.erase(group.size());
  group.bytes += ranks.size.bytes;
  group.members.emplace(ranks.size, &entry);
  by_size_.emplace(group.size(), &group);
  by_age_.emplace(ranks.size.oldest_leaf, &entry);
  ranks.retired_bytes = entry.account.bytes - entry.account.live_bytes();
  retired_bytes_ += ranks.retired_bytes;
  if (const Account::Use* const leaf = entry.account.oldest_leaf(/*only_retired=*/true)) {
    ranks.retired_leaf = *leaf;
    retired_leaves_.insert(*leaf);
  }
}

void Shares::unrank(Entry& entry) {
  const std::optional<Ranks> ranks = std::exchange(entry.ranks, std::nullopt);
  if (!ranks) return;
  Group& group = ranks->group->second;
  by_size_.erase(group.size());
  group.bytes -= ranks->size.bytes;
  group.members.erase(ranks->size);
  if (group.members.empty()) {
    groups_.erase(ranks->group);
  } else {
    by_size_.emplace(group.size(), &group);
  }
  by_age_.erase(ranks->size.oldest_leaf);
  retired_bytes_ -= ranks->retired_bytes;
  if (ranks->retired_leaf) retired_leaves_.erase(*ranks->retired_leaf);
}

}  // namespace akv
