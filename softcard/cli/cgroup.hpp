// The lowest limits of this process's cgroup and its ancestors. `root` has the directories proc/ and sys/.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>

namespace akv::softcard {

// Returns the CPU quota of version 2 in cores, rounded up, or nullopt if there is none.
[[nodiscard]] std::optional<std::uint64_t> cgroup_cpu_limit(const std::filesystem::path& root);
// Returns the bytes at which version 1 or 2 kills or throttles, or nullopt if there is no limit.
[[nodiscard]] std::optional<std::uint64_t> cgroup_memory_limit(const std::filesystem::path& root = "/");

}  // namespace akv::softcard
