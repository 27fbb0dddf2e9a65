#include "arena/fence.hpp"

#include <fcntl.h>
#include <unistd.h>

#include <array>
#include <cerrno>
#include <system_error>

namespace akv::arena {

Fence::Fence() {
  std::array<int, 2> ends{};
  if (::pipe2(ends.data(), O_CLOEXEC) != 0) throw std::system_error(errno, std::generic_category(), "pipe2");
  read_end_.reset(ends[0]);
  write_end_.reset(ends[1]);
}

}  // namespace akv::arena
