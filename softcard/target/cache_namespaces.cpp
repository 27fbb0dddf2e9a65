#include "softcard/target/cache_namespaces.hpp"

#include <algorithm>
#include <span>
#include <utility>

namespace akv::softcard {

bool CacheNamespaces::apply(const nvme::NamespaceNotice& notice) {
  if (notice.name_offset >= nvme::kMaxCacheNameBytes) return false;
  store_.set_live_tag(notice.id, notice.live_tag);
  if (notice.name_part.front() == 0) return true;
  if (names_.size() >= kMaxNames) forget_unused_names();
  const auto rest = std::span(names_[notice.id]).subspan(notice.name_offset);
  std::copy_n(notice.name_part.begin(), std::min(rest.size(), notice.name_part.size()), rest.begin());
  return true;
}

nvme::NamespaceLog CacheNamespaces::list(std::uint32_t first_id) const {
  nvme::NamespaceLog log;
  for (const NamespaceUsage& usage : store_.usage()) {
    if (usage.id < first_id) continue;
    if (log.count == log.entries.size()) {
      log.next_id = usage.id;
      break;
    }
    nvme::NamespaceLog::Entry& entry = log.entries[log.count++];
    entry = {.id = usage.id, .live_bytes = usage.live_bytes, .retired_bytes = usage.retired_bytes};
    if (const auto name = names_.find(usage.id); name != names_.end()) entry.name = name->second;
  }
  return log;
}

void CacheNamespaces::forget_unused_names() {
  Names used;
  for (const NamespaceUsage& usage : store_.usage())
    used.insert(names_.extract(usage.id));
  names_ = std::move(used);
}

}  // namespace akv::softcard
