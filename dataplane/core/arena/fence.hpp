// Notifies clients, after this process has died, that drives and cards have stopped accessing client memory.
#pragma once

#include "base/unique_fd.hpp"

namespace akv::arena {

// A drive may complete a direct read long after the reading process has exited. The fence is a pipe
// whose write end every DriveReader keeps open until its last read has completed, and which a card holds
// during each local write. The pipe therefore hangs up only after all of these accesses have completed.
// The gateway's memory keeper holds it too. Nothing is ever written to the pipe. Thread-safe.
class Fence {
 public:
  // Throws std::system_error if no pipe can be opened.
  Fence();

  // Clients receive this descriptor and wait for POLLHUP on it.
  [[nodiscard]] int read_end() const noexcept { return read_end_.get(); }
  // Must be passed to every DriveReader that reads into client memory, and to a card with that memory.
  [[nodiscard]] int write_end() const noexcept { return write_end_.get(); }

 private:
  UniqueFd read_end_;
  UniqueFd write_end_;
};

}  // namespace akv::arena
