// The buckets of all latency histograms. Equal buckets allow histograms to be summed.
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>

namespace akv {

// Inclusive upper bounds in seconds. One more bucket takes the slower samples.
inline constexpr std::array kLatencyBounds{50e-6, 100e-6, 250e-6, 500e-6, 0.001, 0.0025, 0.005, 0.01, 0.025,
                                           0.05,  0.1,    0.25,   0.5,    1.0,   2.5,    5.0,   10.0};

template <typename Count = std::uint64_t>
using LatencyBuckets = std::array<Count, kLatencyBounds.size() + 1>;

[[nodiscard]] inline std::size_t latency_bucket(std::chrono::duration<double> latency) noexcept {
  const auto bucket = std::ranges::lower_bound(kLatencyBounds, latency.count()) - kLatencyBounds.begin();
  return static_cast<std::size_t>(bucket);
}

}  // namespace akv
