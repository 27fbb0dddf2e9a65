// Cursor over fuzz input. Yields zeros and empty spans once exhausted.
#pragma once

#include <algorithm>
#include <concepts>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <span>

namespace akv::fuzz {

class Input {
 public:
  Input(const std::uint8_t* data, std::size_t size) noexcept
      : remaining_(reinterpret_cast<const std::byte*>(data), size) {}

  [[nodiscard]] bool empty() const noexcept { return remaining_.empty(); }
  template <std::unsigned_integral T>
  [[nodiscard]] T number() noexcept {
    T value{0};
    const auto part = bytes(sizeof value);
    if (!part.empty()) std::memcpy(&value, part.data(), part.size());
    return value;
  }
  // Consumes up to `size` bytes.
  [[nodiscard]] std::span<const std::byte> bytes(std::size_t size) noexcept {
    const auto part = remaining_.first(std::min(size, remaining_.size()));
    remaining_ = remaining_.subspan(part.size());
    return part;
  }
  [[nodiscard]] std::span<const std::byte> rest() noexcept { return bytes(remaining_.size()); }

 private:
  std::span<const std::byte> remaining_;
};

// Aborts if an invariant is violated.
inline void check(bool condition, const char* invariant) noexcept {
  if (condition) return;
  std::fprintf(stderr, "invariant violated: %s\n", invariant);
  std::abort();
}

}  // namespace akv::fuzz
