// Adapts a request's buffers to a transport that needs registered memory and limits the number of vectors.
#pragma once

#include <sys/uio.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <span>

#include "base/dma_memory.hpp"
#include "card/io.hpp"

namespace akv::card {

// The buffers that are passed to the transport. The first vector starts with a copy of the request's first
// `copied` bytes.
struct StagedData {
  std::array<iovec, 2> vectors{};
  std::size_t count{0};  // 0 if the request's own vectors are used
  std::size_t copied{0};
  bool bounced{false};  // the payload is copied too, not only the envelope
  std::unique_ptr<DmaMemory> buffer;

  [[nodiscard]] std::span<const iovec> data(const IoRequest& request) const noexcept {
    return count == 0 ? request.data : std::span(vectors).first(count);
  }
  // Copies up to `received` bytes of a completed read to the request's own vectors.
  void copy_back(const IoRequest& request, std::size_t received) const noexcept;
};

// A request's last vector is its payload, and any earlier vectors are its envelope. A payload in registered
// memory stays in place: the envelope is copied directly in front of the payload if IoRequest::headroom
// allows, or else into a pooled buffer if the card accepts two vectors. In all other cases, the whole value
// is copied once, through a pooled buffer. Not thread-safe.
class Staging {
 public:
  // Creates a Staging that leaves all buffers in place, for transports that can use any memory.
  Staging() = default;
  // Keeps up to `max_idle_bytes` of registered buffers for reuse.
  Staging(DmaDomain* domain, std::size_t max_vectors, std::size_t max_idle_bytes) noexcept
      : domain_(domain), max_vectors_(max_vectors), max_idle_bytes_(max_idle_bytes) {}

  // Returns the buffers to pass to the transport. A Store's data is copied here, and so must be final. Throws
  // std::system_error if a buffer cannot be mapped or registered.
  [[nodiscard]] StagedData stage(const IoRequest& request);
  // Returns the buffer of `staged`, if any, to the pool. Call once the card can no longer access the data.
  void release(StagedData staged);

 private:
  [[nodiscard]] StagedData lay_out(const IoRequest& request);
  [[nodiscard]] std::unique_ptr<DmaMemory> acquire(std::size_t bytes);

  DmaDomain* domain_{nullptr};
  std::size_t max_vectors_{1};
  std::size_t max_idle_bytes_{0};
  std::size_t idle_bytes_{0};
  std::multimap<std::size_t, std::unique_ptr<DmaMemory>> idle_;  // by size
};

}  // namespace akv::card
