// Prevents a card that runs as root from using files that another user controls.
#pragma once

#include <filesystem>

namespace akv::softcard {

// Throws std::runtime_error if this process runs as root and another user owns or can write `path`, or any
// directory or symlink that leads to it. A missing file is accepted, even in a sticky directory such as /tmp,
// so check again after creating the file. controlplane/base/trusted_paths.py has the same rule.
void require_trusted_path(const std::filesystem::path& path);

}  // namespace akv::softcard
