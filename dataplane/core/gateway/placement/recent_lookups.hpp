// Records recent lookups, in order to infer the prefix of a PUT that does not specify a prefix.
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
  // Records the keys of an EXISTS, which must be consecutive blocks of one prompt.
  void remember(const Request& lookup) {
    Chain& chain = chains_.emplace_front();
    chain.keyspace = lookup.keyspace->id;
    chain.keys.resize(lookup.entries.size());
    std::ranges::transform(lookup.entries, chain.keys.begin(), &Entry::key);
    total_keys_ += chain.keys.size();
    for (; total_keys_ > kMaxKeys || chains_.size() > kMaxChains; chains_.pop_back())
      total_keys_ -= chains_.back().keys.size();
  }

  // Finds the latest lookup that contained the PUT's first key, and returns the keys before that key. The
  // result is empty if there is no such lookup.
  [[nodiscard]] std::vector<kv::EngineKey> prefix_of(const Request& put) const {
    for (const Chain& chain : chains_) {
      if (put.entries.empty() || chain.keyspace != put.keyspace->id) continue;
      const auto found = std::ranges::find(chain.keys, put.entries.front().key);
      if (found != chain.keys.end()) return {chain.keys.begin(), found};
    }
    return {};
  }

 private:
  // These limits bound the linear search in prefix_of().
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
