// The release and the commit of this build.
#pragma once

#include <string>
#include <string_view>

namespace akv {

// "RELEASE COMMIT". CMake generates its definition in a library of its own, so a commit recompiles nothing
// else.
extern const char kBuildStamp[];

// Such as "0.1.0".
[[nodiscard]] std::string_view own_release();
[[nodiscard]] std::string_view own_commit();

// The line that `--version` prints.
[[nodiscard]] std::string program_version(std::string_view program);

}  // namespace akv
