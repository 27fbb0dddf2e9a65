#include "card/namespace_notices.hpp"

namespace akv::card {

std::vector<std::uint32_t> NamespaceNotices::update(
    const std::map<std::uint32_t, NamespaceState>& namespaces) {
  const std::lock_guard lock(mutex_);
  const auto is_unchanged = [&](std::uint32_t id) {
    return namespaces.contains(id) && namespaces_.contains(id) && namespaces.at(id) == namespaces_.at(id);
  };
  std::erase_if(notices_, [&](const auto& item) { return !is_unchanged(item.second.id); });
  std::vector<std::uint32_t> changed;
  for (const auto& [id, state] : namespaces) {
    if (is_unchanged(id)) continue;
    changed.push_back(id);
    std::size_t offset = 0;
    do {
      nvme::NamespaceNotice notice{
          .id = id, .live_tag = state.live_tag, .name_offset = static_cast<std::uint8_t>(offset)};
      offset += state.name.copy(notice.name_part.data(), notice.name_part.size(), offset);
      notices_.emplace(++last_number_, notice);
    } while (offset < state.name.size());
  }
  namespaces_ = namespaces;
  return changed;
}

std::optional<nvme::NamespaceNotice> NamespaceNotices::next(std::uint64_t& number) const {
  const std::lock_guard lock(mutex_);
  const auto found = notices_.upper_bound(number);
  if (found == notices_.end()) return std::nullopt;
  number = found->first;
  return found->second;
}

}  // namespace akv::card
