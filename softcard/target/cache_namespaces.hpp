// Applies the gateways' notices about the namespaces of the cache, and lists those namespaces.
#pragma once

#include <array>
#include <cstdint>
#include <map>

#include "nvme/cache_namespaces.hpp"
#include "softcard/store/store.hpp"

namespace akv::softcard {

// Keeps nothing on the drives, because each gateway repeats its notices when it connects. Not thread-safe.
class CacheNamespaces {
 public:
  // At this number of names, the card forgets the names of namespaces that have no values.
  static constexpr std::size_t kMaxNames = 2 * nvme::kMaxCacheNamespaces;

  explicit CacheNamespaces(Store& store) : store_(store) {}

  // Returns false, and changes nothing, if the notice is invalid.
  [[nodiscard]] bool apply(const nvme::NamespaceNotice& notice);
  [[nodiscard]] nvme::NamespaceLog list(std::uint32_t first_id) const;

 private:
  using Names = std::map<std::uint32_t, std::array<char, nvme::kMaxCacheNameBytes>>;

  void forget_unused_names();

  Store& store_;
  Names names_;                   // by id
  std::uint64_t unaccounted_{0};  // notices of ids that the store had no account for
};

}  // namespace akv::softcard
