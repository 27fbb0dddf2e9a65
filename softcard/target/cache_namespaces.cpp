#include "softcard/target/cache_namespaces.hpp"

#include <algorithm>
#include <bit>
#include <span>
#include <utility>

#include "base/events.hpp"

namespace akv::softcard {

bool CacheNamespaces::apply(const nvme::NamespaceNotice& notice) {
  if (notice.name_offset >= nvme::kMaxCacheNameBytes) return false;
  if (!store_.announce(notice.state()) && std::has_single_bit(++unaccounted_)) {
    log_event(
        Level::warning, "too_many_namespaces",
        {{"limit", nvme::kMaxCacheNamespaces},
         {"effect", "further namespaces and tenants have one share together and are listed without a size"},
         {"fix", "reuse the names of namespaces and tenants"}});
  }
  if (!notice.has_name()) return true;
  if (names_.size() >= kMaxNames) forget_unused_names();
  const auto rest = std::span(names_[notice.id]).subspan(notice.name_offset);
  std::copy_n(notice.name_part.begin(), std::min(rest.size(), notice.name_part.size()), rest.begin());
  return true;
}

nvme::NamespaceLog CacheNamespaces::list(std::uint32_t first_id) const {
  nvme::NamespaceLog log;
  const std::size_t limit = log.entries.size() + 1;
  std::map<std::uint32_t, NamespaceUsage> found;
  for (const NamespaceUsage& usage : store_.usage(first_id, limit))
    found[usage.id] = usage;
  // A name without values shows that a client has used it. The condition bounds the length of the list.
  if (names_.size() <= nvme::kMaxCacheNamespaces) {
    auto name = names_.lower_bound(first_id);
    for (std::size_t count = 0; count < limit && name != names_.end(); ++count, ++name)
      found.try_emplace(name->first);
  }
  for (const auto& [id, usage] : found) {
    if (log.count == log.entries.size()) {
      log.next_id = id;
      break;
    }
    nvme::NamespaceLog::Entry& entry = log.entries[log.count++];
    entry = {.id = id, .live_bytes = usage.live_bytes, .retired_bytes = usage.retired_bytes};
    if (const auto name = names_.find(id); name != names_.end()) entry.name = name->second;
  }
  return log;
}

void CacheNamespaces::forget_unused_names() {
  Names used;
  for (const NamespaceUsage& usage : store_.usage(0, kMaxNames))
    used.insert(names_.extract(usage.id));
  names_ = std::move(used);
}

}  // namespace akv::softcard
