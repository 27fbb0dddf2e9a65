// A gateway's notices of namespaces, from which the software cards learn which values are retired, and
// which namespace a tenant belongs to.
//
// A card keeps notices only in memory, so the gateway sends them whenever it connects and whenever a
// generation tag changes. Unreachable values keep their fair share until the share timeout if no running
// gateway sends a notice for their namespace, or if the new tag equals the old one. Each clear advances the
// tag by one, but a replaced secret keeps the tag in 1 of 127 cases.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "nvme/cache_namespaces.hpp"

namespace akv::card {

struct PublishedNamespace {
  nvme::NamespaceState state;
  bool sends_name{false};
};

// The notices that bring a card up to date, numbered in the order in which they arose. A connection remembers
// the last notices that it sent, so it sends all notices once and then only changes.
//
// Eviction needs only one notice for each namespace or tenant, so the names, which take up to ten, go last. A
// clear does not repeat them.
class NamespaceNotices {
  enum Lane : std::uint8_t { kNamespaces, kTenants, kNames, kLanes };

 public:
  using Cursor = std::array<std::uint64_t, kLanes>;

  // Replaces the namespaces and tenants, which are given by full name. Returns the states that are new or
  // have changed. Only one thread may call this.
  std::vector<nvme::NamespaceState> update(const std::map<std::string, PublishedNamespace>& namespaces);
  // Returns the most urgent notice after `cursor` and advances `cursor`, or returns nullopt if there is none.
  // Thread-safe.
  [[nodiscard]] std::optional<nvme::NamespaceNotice> next(Cursor& cursor) const;

 private:
  struct Entry {
    nvme::NamespaceState state;
    std::uint64_t state_number{0};
    // Each part of the name has a number. This is the last one, or 0 if the name is not sent.
    std::uint64_t name_number{0};

    [[nodiscard]] bool sends_name() const noexcept { return name_number != 0; }
  };
  using Entries = std::map<std::string, Entry>;

  void withdraw_state(const Entry& entry);

  // The workers take this lock, so update() holds it for only one entry at a time.
  mutable std::mutex mutex_;
  Entries entries_;
  std::array<std::map<std::uint64_t, const Entries::value_type*>, kLanes> lanes_;  // by number
  std::uint64_t last_number_{0};
};

}  // namespace akv::card
