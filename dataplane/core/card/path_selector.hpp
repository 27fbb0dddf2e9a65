// Chooses among a card's paths. A state machine that performs no I/O.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "card/card_set.hpp"

namespace akv::card {

// Tries RDMA paths first, otherwise in the listed order, and moves on when a path fails. A working path is
// left only for RDMA, after consecutive successful probes. Each failback that does not last doubles the
// number of probes for the next one.
class PathSelector {
 public:
  static constexpr std::uint32_t kMinProbes = 3;
  static constexpr std::uint32_t kMaxProbes = 384;
  // An RDMA path that has served this long is trusted again.
  static constexpr std::chrono::minutes kStableUptime{10};

  // Replaces the list. Stays on `in_use` and returns true if that path is still listed.
  bool set_paths(std::vector<CardPath> paths, const std::optional<CardPath>& in_use = std::nullopt);
  // Returns the path to connect to, or nullopt if none is listed.
  [[nodiscard]] std::optional<CardPath> current() const;

  void on_connect_failed();
  void on_connection_lost(std::chrono::nanoseconds uptime);
  // Returns true if the last failure completed a round over all paths, so that the caller should back off.
  [[nodiscard]] bool exhausted() const noexcept { return paths_.empty() || failures_ % paths_.size() == 0; }

  // Returns the path to probe, or nullopt if none is better than the current one.
  [[nodiscard]] std::optional<CardPath> failback_candidate() const;
  // Records a probe of that path. Returns true if it has become current().
  [[nodiscard]] bool on_probe(bool healthy);

 private:
  std::vector<CardPath> paths_;
  std::size_t rdma_paths_{0};  // they come first
  std::size_t current_{0};
  std::size_t failures_{0};  // of connection attempts, since a connection was last lost
  std::size_t candidate_{0};
  std::uint32_t good_probes_{0};
  std::uint32_t required_probes_{kMinProbes};
};

}  // namespace akv::card
