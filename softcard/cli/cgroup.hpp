// Reads the lowest limits among this process's cgroup and its ancestors. `root` is the directory that
// contains proc/ and sys/.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>

namespace akv::softcard {

// Returns the cgroup v2 CPU quota in cores, rounded up, or nullopt if there is no quota.
[[nodiscard]] std::optional<std::uint64_t> cgroup_cpu_limit(const std::filesystem::path& root);
// Returns the memory usage in bytes at which cgroup v1 or v2 kills or throttles the process, or nullopt if
// there is no limit.
[[nodiscard]] std::optional<std::uint64_t> cgroup_memory_limit(const std::filesystem::path& root = "/");

}  // namespace akv::softcard
