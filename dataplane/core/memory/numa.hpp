// Spreads the memory tier's pages over the NUMA nodes, so that it fills no node while another has room.
#pragma once

#include <sched.h>

#include <atomic>
#include <cstddef>
#include <filesystem>
#include <vector>

#include "memory/pages.hpp"

namespace akv::memory {

// Uses only nodes that have cores, because the memory of another node may be a GPU's, as on Grace Hopper.
class NumaPlacement {
 public:
  explicit NumaPlacement(const std::filesystem::path& nodes = "/sys/devices/system/node");

  // Interleaves the future pages of `mapping` over the nodes that the cpuset allows, unless the process has a
  // memory policy of its own, as under numactl.
  void interleave(Extent mapping) noexcept;

  // Call this before a thread faults pages in. The default seccomp profiles of containers refuse
  // interleave()'s system calls. A page then lies on the node of the thread that faults it in, so each call
  // moves the calling thread to the next node. Thread-safe.
  void place_thread() noexcept;

 private:
  std::vector<unsigned long> node_mask_;
  std::vector<cpu_set_t> cores_;  // for each node on which this process may run
  bool is_refused_{false};
  std::atomic<std::size_t> turn_{0};
};

}  // namespace akv::memory
