// The kernel's page size: 4 KiB on x86-64, and 4, 16 or 64 KiB on aarch64.
#pragma once

#include <unistd.h>

#include <cstddef>

namespace akv {

[[nodiscard]] inline std::size_t page_size() noexcept {
  return static_cast<std::size_t>(::getpagesize());
}

}  // namespace akv
