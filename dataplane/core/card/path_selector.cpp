#include "card/path_selector.hpp"

#include <algorithm>
#include <utility>

namespace akv::card {

bool PathSelector::set_paths(std::vector<CardPath> paths, const std::optional<CardPath>& in_use) {
  paths_ = std::move(paths);
  const auto others = std::stable_partition(paths_.begin(), paths_.end(),
                                            [](const CardPath& path) { return path.transport == "rdma"; });
  rdma_paths_ = static_cast<std::size_t>(others - paths_.begin());
  current_ = failures_ = candidate_ = 0;
  good_probes_ = 0;
  const auto kept = std::find(paths_.begin(), paths_.end(), in_use);
  if (kept == paths_.end()) return false;
  current_ = static_cast<std::size_t>(kept - paths_.begin());
  return true;
}

std::optional<CardPath> PathSelector::current() const {
  if (paths_.empty()) return std::nullopt;
  return paths_[current_];
}

void PathSelector::on_connect_failed() {
  ++failures_;
  if (!paths_.empty()) current_ = (current_ + 1) % paths_.size();
}

// Moves on at once, because a path can accept connections and still lose large transfers.
void PathSelector::on_connection_lost(std::chrono::nanoseconds uptime) {
  if (current_ < rdma_paths_ && uptime >= kStableUptime) required_probes_ = kMinProbes;
  on_connect_failed();
  failures_ = 0;
  good_probes_ = 0;
}

std::optional<CardPath> PathSelector::failback_candidate() const {
  if (rdma_paths_ == 0 || current_ < rdma_paths_) return std::nullopt;
  return paths_[candidate_];
}

bool PathSelector::on_probe(bool healthy) {
  if (!healthy) {
    good_probes_ = 0;
    candidate_ = (candidate_ + 1) % rdma_paths_;
    return false;
  }
  if (++good_probes_ < required_probes_) return false;
  good_probes_ = 0;
  required_probes_ = std::min(2 * required_probes_, kMaxProbes);
  current_ = candidate_;
  failures_ = 0;
  return true;
}

}  // namespace akv::card
