// A gateway's notices of namespaces, from which the software cards learn which values are retired.
//
// A card keeps notices only in memory, so the gateway sends them whenever it connects and whenever a
// generation tag changes. Unreachable values keep their fair share until the share timeout if no running
// gateway sends a notice for their namespace, or if the new tag equals the old one. Each clear advances the
// tag by one, but a replaced secret keeps the tag in 1 of 127 cases.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "nvme/cache_namespaces.hpp"

namespace akv::card {

struct NamespaceState {
  std::uint8_t live_tag{0};  // see nvme::NamespaceNotice
  std::string name;          // empty if the cards need no name

  bool operator==(const NamespaceState&) const = default;
};

// The notices that bring a card up to date, numbered in the order in which they arose. A connection remembers
// the number of the last notice that it sent, so it sends all notices once and then only changes.
// Thread-safe.
class NamespaceNotices {
 public:
  // Replaces the namespaces, which are given by id. Returns the ids of those that are new or have changed.
  std::vector<std::uint32_t> update(const std::map<std::uint32_t, NamespaceState>& namespaces);
  // Returns the first notice after `number` and advances `number` to it, or returns nullopt if there is none.
  [[nodiscard]] std::optional<nvme::NamespaceNotice> next(std::uint64_t& number) const;

 private:
  mutable std::mutex mutex_;
  std::map<std::uint32_t, NamespaceState> namespaces_;
  std::map<std::uint64_t, nvme::NamespaceNotice> notices_;  // by number
  std::uint64_t last_number_{0};
};

}  // namespace akv::card
