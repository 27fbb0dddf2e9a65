// Notifies clients, after this process has died, that the drives have stopped writing into client memory.
#pragma once

#include "base/unique_fd.hpp"

namespace akv::arena {

// A drive may complete a direct read long after the reading process has exited. An io_uring keeps its
// registered files open until its last read has completed. The fence is a pipe whose write end is registered
// in every ring, so the pipe hangs up only after all reads have completed. Nothing is ever written to the
// pipe. Thread-safe.
class Fence {
 public:
  // Throws std::system_error if no pipe can be opened.
  Fence();

  // Clients receive this descriptor and wait for POLLHUP on it.
  [[nodiscard]] int read_end() const noexcept { return read_end_.get(); }
  // Must be registered in every ring that reads into client memory, and passed to no other process.
  [[nodiscard]] int write_end() const noexcept { return write_end_.get(); }

 private:
  UniqueFd read_end_;
  UniqueFd write_end_;
};

}  // namespace akv::arena
