// Tells clients when the drives have stopped writing into their memory after this process has died.
#pragma once

#include "base/unique_fd.hpp"

namespace akv::arena {

// A drive may finish a direct read long after the reader has exited. An io_uring keeps its registered files
// open until its last read has ended, so a pipe whose write end is registered in every ring hangs up only
// then. Nothing is ever written to the pipe. Thread-safe.
class Fence {
 public:
  // Throws std::system_error if no pipe can be opened.
  Fence();

  // For clients, which wait for POLLHUP.
  [[nodiscard]] int read_end() const noexcept { return read_end_.get(); }
  // Must be registered in every ring that reads into client memory, and passed to no other process.
  [[nodiscard]] int write_end() const noexcept { return write_end_.get(); }

 private:
  UniqueFd read_end_;
  UniqueFd write_end_;
};

}  // namespace akv::arena
