// Fast non-cryptographic mixing functions.
#pragma once

#include <cstdint>

namespace akv::kv {

// The finalizer of splitmix64.
[[nodiscard]] constexpr std::uint64_t fmix(std::uint64_t x) noexcept {
  x ^= x >> 30U;
  x *= 0xBF58476D1CE4E5B9U;
  x ^= x >> 27U;
  x *= 0x94D049BB133111EBU;
  return x ^ (x >> 31U);
}

// Combines a hash with a small number.
[[nodiscard]] constexpr std::uint64_t mix64(std::uint64_t hash, std::uint64_t number) noexcept {
  return fmix(hash ^ fmix((number + 1) * 0x9E3779B97F4A7C15U));
}

}  // namespace akv::kv
