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

// Reads are submitted by a thread of its own, for two reasons. The kernel shares its I/O threads among the
// rings of one submitter, so a hung drive would take those of other cards. And a thread that waits for a
// drive cannot be killed, so this one has a private descriptor table, without the gateway's sockets.
//
// The ring holds the drives, with their locks, and the fence until its last read has ended. That may be after
// the process has exited.
class DriveReader {
 public:
  static constexpr unsigned kMaxReadsPerDrive = 64;

  // `fence` is the write end of a pipe. The caller may close all descriptors afterwards. Throws
  // std::system_error if io_uring or a thread is unavailable.
  DriveReader(std::span<const UniqueFd> drives, int fence);
  // Waits for the thread. Requires that every read has been polled.
  ~DriveReader() = default;
  DriveReader(const DriveReader&) = delete;
  DriveReader& operator=(const DriveReader&) = delete;

  // Readable while a completion is waiting.
  [[nodiscard]] int fd() const noexcept { return ring_.fd(); }
  // `part` and its buffers must stay valid until poll() has returned `tag`.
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
