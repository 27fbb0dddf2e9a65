// A queue of asynchronous reads and writes on io_uring.
#pragma once

#include <sys/uio.h>

#include <cstdint>
#include <memory>
#include <optional>
#include <span>

struct io_uring;

namespace akv::softcard {

// Kernel threads issue the I/O, so submit() never waits for the drive. Not thread-safe.
class IoRing {
 public:
  static constexpr unsigned kDepthPerDrive = 256;

  struct Completion {
    void* tag{nullptr};
    int result{0};  // bytes transferred, or a negative errno value
  };

  // Returns null and logs the reason if the kernel or a seccomp profile refuses io_uring.
  [[nodiscard]] static std::unique_ptr<IoRing> create(std::size_t drives);
  // Requires in_flight() == 0.
  ~IoRing();
  IoRing(const IoRing&) = delete;
  IoRing& operator=(const IoRing&) = delete;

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
  explicit IoRing(unsigned depth);

  std::unique_ptr<io_uring> ring_;
  unsigned depth_;
  unsigned in_flight_{0};
};

}  // namespace akv::softcard
