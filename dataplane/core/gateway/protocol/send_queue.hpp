// Reply bytes waiting to be written to a client socket.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <vector>

namespace akv::gateway {

class SendQueue {
 public:
  enum class Flush : std::uint8_t {
    done,     // the queue is empty
    blocked,  // the socket is full
    broken,   // the connection has failed or was closed by the peer
  };

  // Appends `size` zero bytes. The span is valid until the next call.
  [[nodiscard]] std::span<std::byte> grow(std::size_t size);
  // Appends bytes without copying them. `owner` keeps them alive.
  void append_shared(std::span<const std::byte> bytes, std::shared_ptr<const void> owner);
  // Adds `bytes` to held() until the most recently appended data has been sent. Requires unsent data.
  void hold(std::size_t bytes) noexcept;
  static constexpr std::size_t kMaxDescriptors = 4;
  // Sends `descriptors` (at most kMaxDescriptors) with the first byte of the next grow(). `owner` keeps them
  // open.
  void attach_descriptors(std::vector<int> descriptors, std::shared_ptr<const void> owner);

  // Unsent bytes.
  [[nodiscard]] std::size_t pending() const noexcept { return pending_; }
  // Bytes of memory kept alive by unsent data.
  [[nodiscard]] std::size_t held() const noexcept { return held_; }
  // Writes as much as possible without blocking.
  [[nodiscard]] Flush flush(int socket) noexcept;

 private:
  struct Chunk {
    std::vector<std::byte> owned;
    std::span<const std::byte> shared;
    std::shared_ptr<const void> owner;
    std::vector<int> descriptors;
    std::size_t held{0};

    [[nodiscard]] std::span<const std::byte> bytes() const noexcept {
      return owner != nullptr && descriptors.empty() ? shared : std::span<const std::byte>(owned);
    }
  };

  [[nodiscard]] long write_some(int socket) noexcept;
  void consume(std::size_t count) noexcept;

  std::deque<Chunk> chunks_;
  std::vector<std::byte> spare_;  // recycled from the last sent chunk
  std::size_t front_offset_{0};
  std::size_t pending_{0};
  std::size_t held_{0};
};

}  // namespace akv::gateway
