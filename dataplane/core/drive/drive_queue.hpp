// A queue of asynchronous reads and writes on the drives of one card.
//
// The queue uses io_uring, or threads where io_uring is refused. Threads need up to twice the CPU time for
// small values. Docker also allows Linux AIO, but AIO's requests cannot hold the fence open: the last thread
// of a killed process waits for them after the descriptors have been closed. `io_submit` can also block, and
// all containers of a host share the limit `fs.aio-max-nr`.
#pragma once

#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string_view>
#include <vector>

namespace akv {

// Other threads issue the I/O, so submit() never waits for a drive. One thread may submit while a second
// thread polls.
class DriveQueue {
 public:
  static constexpr unsigned kDepthPerDrive = 256;

  struct Io {
    bool writing{false};
    std::size_t drive{0};  // index among the queue's drives
    std::uint64_t offset{0};
    std::span<const iovec> vectors;
    void* tag{nullptr};  // identifies the completion, and must not be null
  };
  struct Completion {
    void* tag{nullptr};
    int result{0};  // bytes transferred, or a negative errno value
  };

  // Returns an IoRing, or IoThreads if io_uring is unavailable. The descriptors in `drives` must stay open.
  // Throws std::system_error.
  [[nodiscard]] static std::unique_ptr<DriveQueue> create(const std::vector<int>& drives);
  // Requires in_flight() == 0.
  virtual ~DriveQueue() = default;
  DriveQueue(const DriveQueue&) = delete;
  DriveQueue& operator=(const DriveQueue&) = delete;

  // Returns "io_uring" or "threads".
  [[nodiscard]] virtual std::string_view engine() const noexcept = 0;
  // Returns a descriptor that is readable while a completion is waiting.
  [[nodiscard]] virtual int fd() const noexcept = 0;
  [[nodiscard]] unsigned in_flight() const noexcept { return in_flight_; }
  [[nodiscard]] unsigned free_entries() const noexcept { return depth_ - in_flight_; }
  // Starts `io`, whose vectors and buffers must stay valid until the completion. Returns false if the queue
  // is full or memory is short.
  [[nodiscard]] bool submit(const Io& io) noexcept;
  [[nodiscard]] std::optional<Completion> poll() noexcept;
  // Blocks until an I/O completes. Requires in_flight() > 0.
  [[nodiscard]] Completion wait() noexcept;

 protected:
  // `depth` limits the I/Os in flight.
  explicit DriveQueue(unsigned depth) noexcept : depth_(depth) {}

 private:
  [[nodiscard]] virtual bool start(const Io& io) noexcept = 0;
  [[nodiscard]] virtual std::optional<Completion> take_completion() noexcept = 0;

  const unsigned depth_;
  std::atomic<unsigned> in_flight_{0};
};

}  // namespace akv
