// Reference-counted buffers shared between the store and the transport.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "base/erasure.hpp"
#include "softcard/common/max_age.hpp"

namespace akv::softcard {

class Reservation;

using SharedBytes = std::shared_ptr<std::byte[]>;

// Allocates an uninitialized buffer. Throws std::bad_alloc.
[[nodiscard]] inline SharedBytes allocate_bytes(std::size_t bytes) {
  if (!erases_used_buffers) return std::make_shared_for_overwrite<std::byte[]>(bytes);
  return {new std::byte[bytes], [bytes](std::byte* buffer) {
            erase_used_buffer({buffer, bytes});
            delete[] buffer;
          }};
}

struct Value {
  std::shared_ptr<const std::byte[]> bytes;
  std::uint32_t size{0};
  std::size_t memory{0};               // size of the underlying allocation; 0 if equal to `size`
  std::optional<std::uint32_t> crc{};  // CRC-32C of the bytes, if it is known
  CardTime accepted{kUnknownTime};     // when the value's age was 0; set only under a maximum age

  // Returns the bytes of memory that this value keeps allocated.
  [[nodiscard]] std::size_t held() const noexcept { return std::max<std::size_t>(size, memory); }
  [[nodiscard]] std::span<const std::byte> view() const noexcept { return {bytes.get(), size}; }
};

// Data to transfer. `owner` keeps `bytes` alive until the transfer completes. `memory` is the size of the
// allocation, if the allocation is larger than `bytes`.
struct Payload {
  std::shared_ptr<const std::byte[]> owner;
  std::span<const std::byte> bytes;
  std::size_t memory{0};
  std::shared_ptr<Reservation> reservation{};  // null if no budget covers the allocation

  [[nodiscard]] std::size_t held() const noexcept { return std::max(bytes.size(), memory); }
};

}  // namespace akv::softcard
