// One value of the memory tier.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

#include "base/boot_clock.hpp"
#include "kv/envelope.hpp"
#include "memory/page_pool.hpp"

namespace akv::memory {

// A whole value as a card would store it, so the value of an encrypted namespace is ciphertext. The kernel
// may zero any page at any time, so every read is verified. Immutable once it is in the tier.
class Value {
 public:
  // Owns `pieces`, which came from `pool`.
  Value(PagePool& pool, std::vector<PagePool::Piece> pieces) noexcept;
  ~Value();
  Value(const Value&) = delete;
  Value& operator=(const Value&) = delete;

  void write(std::span<const std::byte> bytes) noexcept;
  // Like write(), and returns the CRC-32C of `bytes`.
  [[nodiscard]] std::uint32_t write_and_checksum(std::span<const std::byte> bytes) noexcept;
  // Copies the value to `target`, which has envelope.total_length bytes. Returns false if the copy does not
  // have the envelope's checksum.
  [[nodiscard]] bool read(std::span<std::byte> target) const noexcept;
  // Zeroes a value that is still referenced. Waits for the running reads, and makes all later ones fail.
  void erase() const noexcept;

  // Returns true if the kernel has reclaimed a page of the value.
  [[nodiscard]] bool is_reclaimed() const noexcept;
  // Like is_reclaimed(), but checks only the first block, so the cost does not depend on the value's size.
  [[nodiscard]] bool seems_reclaimed() const noexcept;
  [[nodiscard]] std::uint32_t allocated_bytes() const noexcept;

  kv::Envelope envelope;
  BootTime accepted{};  // when the value's age began

 private:
  void finish_write(std::size_t bytes) const noexcept;

  PagePool& pool_;
  std::vector<PagePool::Piece> pieces_;
  mutable std::atomic<std::uint32_t> reads_{0};  // the number of running reads, and the flag kErased
};

}  // namespace akv::memory
