// The eviction policy's record of the values that have one `namespace_id`. An account belongs to a tenant, or
// to a namespace for the values that were stored without a tenant.
#pragma once

#include <chrono>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <tuple>

namespace akv {

struct Account {
  using Time = std::chrono::steady_clock::time_point;
  using Use = std::tuple<std::uint64_t, std::uint32_t, std::uint32_t>;  // last_use, tie_break, node
  using Queue = std::set<Use>;

  // Requests that were in flight during a clear, and gateways that learn of the clear late, still use the old
  // generation for this long. A later use shows that the generation was retired by mistake.
  static constexpr std::chrono::minutes kRetirementGrace{1};

  // The values that have the same generation tag. A value that was stored without a tag can have children
  // with one, so a generation may have no leaves.
  struct Generation {
    std::uint64_t bytes{0};
    std::optional<Time> retired_at;
    Queue leaves;

    void set_live(bool is_live, Time now) noexcept {
      retired_at = is_live ? std::nullopt : std::optional(now);
    }
  };

  void record_use(std::uint8_t tag, Time now) {
    last_use = now;
    std::optional<Time>& retired_at = generations[tag].retired_at;
    if (retired_at && now - *retired_at > kRetirementGrace) retired_at.reset();
  }

  [[nodiscard]] std::uint64_t live_bytes() const noexcept {
    std::uint64_t live = 0;
    for (const auto& [tag, generation] : generations)
      live += generation.retired_at ? 0 : generation.bytes;
    return live;
  }

  // Every tree has a leaf, so only the search among the retired generations can return null.
  [[nodiscard]] const Use* oldest_leaf(bool only_retired = false) const noexcept {
    const Use* oldest = nullptr;
    for (const auto& [tag, generation] : generations) {
      if (generation.leaves.empty() || (only_retired && !generation.retired_at)) continue;
      if (oldest == nullptr || *generation.leaves.begin() < *oldest) oldest = &*generation.leaves.begin();
    }
    return oldest;
  }

  std::uint64_t bytes{0};
  Time last_use{};
  std::map<std::uint8_t, Generation> generations;  // by tag; only generations that have values
  Queue placeholders;
};

}  // namespace akv
