// A gateway's asynchronous reads from the drives of one card.
#pragma once

#include <condition_variable>
#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <thread>

#include "base/unique_fd.hpp"
#include "drive/io_ring.hpp"
#include "drive/stripes.hpp"

namespace akv {

// Submits the reads from a dedicated thread, for two reasons:
// - The kernel shares its I/O threads among all rings of one submitting thread. With a shared submitter, a
//   hung drive would occupy the I/O threads that other cards need.
// - A thread that waits for a drive cannot be killed, and keeps its descriptors open. The dedicated thread
//   has a private descriptor table, so it does not keep a killed gateway's sockets open.
//
// The io_uring keeps the drives, their file locks and the constructor's `fence` open until the last read has
// completed, which may be after the process has exited.
class DriveReader {
 public:
  static constexpr unsigned kMaxReadsPerDrive = 64;

  // `fence` is the write end of a pipe. After the gateway dies, clients wait for this pipe to close before
  // they reuse buffers that a drive may write to.
  //
  // The caller may close `drives` and `fence` once the constructor returns. Throws std::system_error if
  // io_uring is unavailable or the thread cannot start.
  DriveReader(std::span<const UniqueFd> drives, int fence);
  // Joins the thread. Requires that poll() has returned the completion of every read.
  ~DriveReader() = default;
  DriveReader(const DriveReader&) = delete;
  DriveReader& operator=(const DriveReader&) = delete;

  // Returns a descriptor that is readable while a completion is waiting.
  [[nodiscard]] int fd() const noexcept { return ring_.fd(); }
  // Starts reading `part`. `part` and its buffers must stay valid until poll() has returned `tag`.
  void start(const DriveIo& part, void* tag);
  [[nodiscard]] std::optional<IoRing::Completion> poll() noexcept { return ring_.poll(); }

 private:
  struct Waiting {
    const DriveIo* part;
    void* tag;
  };

  void run(const std::stop_token& stop);

  IoRing ring_;
  std::mutex mutex_;  // guards waiting_
  std::condition_variable_any started_;
  std::deque<Waiting> waiting_;
  std::jthread thread_;
};

}  // namespace akv
