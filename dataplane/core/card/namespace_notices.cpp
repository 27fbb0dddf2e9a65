#include "card/namespace_notices.hpp"

#include <algorithm>

namespace akv::card {
namespace {

constexpr std::size_t kPartBytes = sizeof(nvme::NamespaceNotice::name_part);

std::size_t count_parts(const std::string& name) noexcept {
  return (name.size() + kPartBytes - 1) / kPartBytes;
}

}  // namespace

std::vector<nvme::NamespaceState> NamespaceNotices::update(
    const std::map<std::string, PublishedNamespace>& namespaces) {
  for (auto item = entries_.begin(); item != entries_.end();) {
    const auto wanted = namespaces.find(item->first);
    if (wanted != namespaces.end() && wanted->second.sends_name == item->second.sends_name()) {
      ++item;
      continue;
    }
    const std::lock_guard lock(mutex_);
    withdraw_state(item->second);
    lanes_[kNames].erase(item->second.name_number);
    item = entries_.erase(item);
  }
  std::vector<nvme::NamespaceState> changed;
  for (const auto& [name, published] : namespaces) {
    const auto [item, is_new] = entries_.try_emplace(name);
    Entry& entry = item->second;
    if (!is_new && entry.state == published.state) continue;
    changed.push_back(published.state);
    const std::lock_guard lock(mutex_);
    withdraw_state(entry);
    entry.state = published.state;
    entry.state_number = ++last_number_;
    lanes_[entry.state.is_tenant() ? kTenants : kNamespaces].emplace(entry.state_number, &*item);
    if (!is_new || !published.sends_name) continue;
    last_number_ += count_parts(name);
    entry.name_number = last_number_;
    lanes_[kNames].emplace(entry.name_number, &*item);
  }
  return changed;
}

std::optional<nvme::NamespaceNotice> NamespaceNotices::next(Cursor& cursor) const {
  const std::lock_guard lock(mutex_);
  for (const Lane lane : {kNamespaces, kTenants}) {
    const auto found = lanes_[lane].upper_bound(cursor[lane]);
    if (found == lanes_[lane].end()) continue;
    cursor[lane] = found->first;
    return nvme::NamespaceNotice::of(found->second->second.state);
  }
  const auto found = lanes_[kNames].upper_bound(cursor[kNames]);
  if (found == lanes_[kNames].end()) return std::nullopt;
  const auto& [name, entry] = *found->second;
  const std::uint64_t first_number = entry.name_number + 1 - count_parts(name);
  cursor[kNames] = std::max(cursor[kNames] + 1, first_number);
  const std::size_t offset = (cursor[kNames] - first_number) * kPartBytes;
  nvme::NamespaceNotice notice{.id = entry.state.id,
                               .live_tag = entry.state.live_tag,
                               .name_offset = static_cast<std::uint8_t>(offset)};
  name.copy(notice.name_part.data(), kPartBytes, offset);
  return notice;
}

void NamespaceNotices::withdraw_state(const Entry& entry) {
  lanes_[entry.state.is_tenant() ? kTenants : kNamespaces].erase(entry.state_number);
}

}  // namespace akv::card
