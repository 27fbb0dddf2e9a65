#include "softcard/cli/cgroup.hpp"

#include <algorithm>
#include <fstream>
#include <string>
#include <vector>

namespace akv::softcard {
namespace {

// cgroup v1 reports unlimited memory as a number near 2^63.
constexpr std::uint64_t kNoMemoryLimit = std::uint64_t{1} << 62U;

// Returns the directories of this process's cgroup and its ancestors. `controller` is the name of a cgroup v1
// controller, or "" for cgroup v2.
std::vector<std::filesystem::path> cgroup_directories(const std::filesystem::path& root,
                                                      const std::string& controller) {
  std::vector directories{root / "sys/fs/cgroup" / controller};
  const auto marker = ":" + controller + ":/";
  std::ifstream groups(root / "proc/self/cgroup");
  for (std::string line; std::getline(groups, line);) {
    line.erase(0, line.find(':'));
    if (!line.starts_with(marker)) continue;
    for (const auto& name : std::filesystem::path(line.substr(marker.size())))
      directories.push_back(directories.back() / name);
  }
  return directories;
}

}  // namespace

std::optional<std::uint64_t> cgroup_cpu_limit(const std::filesystem::path& root) {
  std::optional<std::uint64_t> lowest;
  for (const auto& directory : cgroup_directories(root, "")) {
    std::ifstream limit(directory / "cpu.max");  // "max 100000" without a quota
    if (std::uint64_t quota = 0, period = 0; limit >> quota >> period && quota > 0 && period > 0)
      lowest = std::min(lowest.value_or(UINT64_MAX), (quota + period - 1) / period);
  }
  return lowest;
}

std::optional<std::uint64_t> cgroup_memory_limit(const std::filesystem::path& root) {
  auto lowest = kNoMemoryLimit;
  const auto consider = [&](const std::string& controller, const char* file) {
    for (const auto& directory : cgroup_directories(root, controller)) {
      if (std::uint64_t bytes = 0; std::ifstream(directory / file) >> bytes) lowest = std::min(lowest, bytes);
    }
  };
  consider("", "memory.max");
  consider("", "memory.high");
  consider("memory", "memory.limit_in_bytes");
  // Only version 1 tells a container the limits of the ancestors that the container cannot see.
  std::ifstream statistics(root / "sys/fs/cgroup/memory/memory.stat");
  std::uint64_t value = 0;
  for (std::string name; statistics >> name >> value;) {
    if (name == "hierarchical_memory_limit") lowest = std::min(lowest, value);
  }
  return lowest < kNoMemoryLimit ? std::optional(lowest) : std::nullopt;
}

}  // namespace akv::softcard
