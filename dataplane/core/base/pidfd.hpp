// Wrapper for pidfd_open(2), which the headers of glibc 2.28 do not declare.
#pragma once

#include <unistd.h>

#include "base/unique_fd.hpp"

namespace akv {

// Returns an empty descriptor if the kernel is older than 5.3 or refuses the call.
[[nodiscard]] inline UniqueFd open_pidfd(pid_t process) noexcept {
  constexpr long kPidfdOpen = 434;  // on both x86-64 and aarch64
  return UniqueFd(static_cast<int>(::syscall(kPidfdOpen, process, 0)));
}

}  // namespace akv
