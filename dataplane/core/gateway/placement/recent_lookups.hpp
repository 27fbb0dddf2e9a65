// Supplies the prefix of a PUT that has none, from the lookup that preceded it.
#pragma once

#include <algorithm>
#include <cstddef>
#include <deque>
#include <vector>

#include "gateway/placement/request.hpp"

namespace akv::gateway {

// Not thread-safe.
class RecentLookups {
 public:
  // The request's keys must be a chain.
  void remember(const Request& lookup) {
    Chain& chain = chains_.emplace_front();
    chain.keyspace = lookup.keyspace->id;
    chain.keys.resize(lookup.entries.size());
    std::ranges::transform(lookup.entries, chain.keys.begin(), &Entry::key);
    total_keys_ += chain.keys.size();
    for (; total_keys_ > kMaxKeys || chains_.size() > kMaxChains; chains_.pop_back())
      total_keys_ -= chains_.back().keys.size();
  }

  // Returns the keys before the PUT's first key in the latest lookup that named it, or none.
  [[nodiscard]] std::vector<kv::EngineKey> prefix_of(const Request& put) const {
    for (const Chain& chain : chains_) {
      if (put.entries.empty() || chain.keyspace != put.keyspace->id) continue;
      const auto found = std::ranges::find(chain.keys, put.entries.front().key);
      if (found != chain.keys.end()) return {chain.keys.begin(), found};
    }
    return {};
  }

 private:
  // These bound the linear search.
  static constexpr std::size_t kMaxChains = 64;
  static constexpr std::size_t kMaxKeys = 8192;

  struct Chain {
    KeyspaceId keyspace{};
    std::vector<kv::EngineKey> keys;
  };
  std::deque<Chain> chains_;  // newest first
  std::size_t total_keys_{0};
};

}  // namespace akv::gateway
