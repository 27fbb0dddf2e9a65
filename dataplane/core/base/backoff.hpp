// Capped exponential backoff with jitter.
#pragma once

#include <chrono>
#include <cstdint>
#include <functional>

namespace akv {

// Returns a uniform random number in [0, 1).
using UniformFunction = std::function<double()>;

// Creates a generator, seeded from system entropy unless a seed is given. Not thread-safe.
[[nodiscard]] UniformFunction make_uniform();
[[nodiscard]] UniformFunction make_uniform(std::uint64_t seed);

// Delay n is uniform in [base/2, base), where base = min(cap, first * 2^n) ("equal jitter").
class Backoff {
 public:
  // Throws std::invalid_argument unless 0 < first <= cap.
  Backoff(std::chrono::milliseconds first, std::chrono::milliseconds cap, UniformFunction uniform);

  [[nodiscard]] std::chrono::milliseconds next();
  // Restarts from the initial delay. Call after a success.
  void reset() noexcept { base_ = first_; }

 private:
  std::chrono::milliseconds first_;
  std::chrono::milliseconds cap_;
  std::chrono::milliseconds base_;
  UniformFunction uniform_;
};

}  // namespace akv
