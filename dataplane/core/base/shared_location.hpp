// Identifies bytes of shared memory to another process.
#pragma once

#include <cstdint>

namespace akv {

struct SharedLocation {
  int file{-1};             // a read-only descriptor of a memory-backed file
  std::uint64_t offset{0};  // of the first byte in the file
};

}  // namespace akv
