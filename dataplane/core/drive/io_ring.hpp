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

// Kernel threads issue the I/O, so submit() never waits for the drive. One thread may submit while
// another one polls.
class IoRing {
 public:
  static constexpr unsigned kDepthPerDrive = 256;

  struct Completion {
    void* tag{nullptr};
    int result{0};  // bytes transferred, or a negative errno value
  };

  // Returns null and logs the reason if the kernel or a seccomp profile refuses io_uring.
  [[nodiscard]] static std::unique_ptr<IoRing> create(std::size_t drives);
  // Throws std::system_error in that case. `depth` limits the I/Os in flight.
  explicit IoRing(unsigned depth);
  // Requires in_flight() == 0.
  ~IoRing();
  IoRing(const IoRing&) = delete;
  IoRing& operator=(const IoRing&) = delete;

  // Makes the ring hold `files` until it is closed and idle. From then on, submit() takes a position in this
  // list as its `file`. Throws std::system_error.
  void register_files(std::span<const int> files);

  // Readable while a completion is waiting.
  [[nodiscard]] int fd() const noexcept;
  [[nodiscard]] unsigned in_flight() const noexcept { return in_flight_; }
  [[nodiscard]] unsigned free_entries() const noexcept { return depth_ - in_flight_; }
  // Returns false if the ring is full or the kernel lacks resources. `tag` must not be null. `vectors` and
  // their buffers must stay valid until the completion.
  [[nodiscard]] bool submit(bool writing, int file, std::uint64_t offset, std::span<const iovec> vectors,
                            void* tag) noexcept;
  [[nodiscard]] std::optional<Completion> poll() noexcept;
  // Requires in_flight() > 0.
  [[nodiscard]] Completion wait() noexcept;

 private:
  std::unique_ptr<io_uring> ring_;
  unsigned depth_;
  bool has_registered_files_{false};
  std::atomic<unsigned> in_flight_{0};
};

void log_io_uring_unavailable(const std::system_error& error);

}  // namespace akv
