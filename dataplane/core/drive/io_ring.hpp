// A queue of asynchronous reads and writes on io_uring.
#pragma once

#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <system_error>

struct io_uring;

namespace akv {

// Kernel threads issue the I/O, so submit() never waits for the drive. One thread may submit while a second
// thread polls.
class IoRing {
 public:
  static constexpr unsigned kDepthPerDrive = 256;

  struct Completion {
    void* tag{nullptr};
    int result{0};  // bytes transferred, or a negative errno value
  };

  // Creates a ring that is deep enough for `drives` drives. Returns null and logs the reason if the kernel or
  // a seccomp profile refuses io_uring.
  [[nodiscard]] static std::unique_ptr<IoRing> create(std::size_t drives);
  // `depth` limits the I/Os in flight. Throws std::system_error if io_uring is unavailable.
  explicit IoRing(unsigned depth);
  // Requires in_flight() == 0.
  ~IoRing();
  IoRing(const IoRing&) = delete;
  IoRing& operator=(const IoRing&) = delete;

  // Registers `files`, which then stay open until the ring is closed and has no I/O in flight. From then on,
  // the `file` argument of submit() is an index into `files`. Throws std::system_error.
  void register_files(std::span<const int> files);

  // Returns a descriptor that is readable while a completion is waiting.
  [[nodiscard]] int fd() const noexcept;
  [[nodiscard]] unsigned in_flight() const noexcept { return in_flight_; }
  [[nodiscard]] unsigned free_entries() const noexcept { return depth_ - in_flight_; }
  // Starts a read or write at byte `offset` of `file`. Returns false if the ring is full or the kernel is
  // short of resources. `tag` identifies the completion and must not be null. `vectors` and their buffers
  // must stay valid until the completion.
  [[nodiscard]] bool submit(bool writing, int file, std::uint64_t offset, std::span<const iovec> vectors,
                            void* tag) noexcept;
  [[nodiscard]] std::optional<Completion> poll() noexcept;
  // Blocks until an I/O completes. Requires in_flight() > 0.
  [[nodiscard]] Completion wait() noexcept;

 private:
  std::unique_ptr<io_uring> ring_;
  unsigned depth_;
  bool has_registered_files_{false};
  std::atomic<unsigned> in_flight_{0};
};

void log_io_uring_unavailable(const std::system_error& error);

}  // namespace akv
