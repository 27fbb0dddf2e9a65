// Keeps a card that runs as root away from files that another user controls.
#pragma once

#include <filesystem>

namespace akv::softcard {

// Throws std::runtime_error if this process is root, and another user owns or can write the entry, or a
// directory or link on the way to it. The entry may be missing, and sticky directories may be passed through,
// so check again after creating it. controlplane/base/trusted_paths.py has the same rule.
void require_trusted_path(const std::filesystem::path& path);

}  // namespace akv::softcard
