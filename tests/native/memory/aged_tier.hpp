// Runs the memory tier's own code at any size, on address space that is never touched.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <random>
#include <vector>

#include "memory/tier.hpp"

namespace akv::memory::test {

// What the calling thread has asked of the kernel.
struct PageCalls {
  std::uint64_t count{0};
  std::uint64_t checked_bytes{0};  // by mincore()
};
[[nodiscard]] PageCalls page_calls() noexcept;

// A tier and the dialogs that fill it. Each dialog has one of four sizes of values, from 1.5 to 10 MiB, and
// five turns on average. While the object exists, the process's calls that would fault, free or check pages
// are only counted. Calls that change mappings still reach the kernel. Link with --wrap=madvise and
// --wrap=mincore.
class AgedTier {
 public:
  explicit AgedTier(std::uint64_t capacity);

  // Stores one value. Returns false if the tier skipped it.
  bool fill();
  // Stores `bytes`, and repeats skipped fills.
  void fill(std::uint64_t bytes);
  // Looks up a random one of the recent values, of which there are as many as a full tier holds.
  bool look_up();

  [[nodiscard]] Tier& tier() noexcept { return tier_; }
  [[nodiscard]] std::uint64_t stored_bytes() const noexcept { return stored_bytes_; }
  [[nodiscard]] std::uint64_t stored_values() const noexcept { return stored_values_; }
  // Returns the bytes that the process has faulted in and not released.
  [[nodiscard]] static std::int64_t resident_bytes() noexcept;

 private:
  struct Dialog {
    std::uint64_t last_value{0};
    std::size_t value_bytes{0};
  };
  struct WithoutPages {
    WithoutPages() noexcept;
    ~WithoutPages();
  };

  WithoutPages without_pages_;
  std::atomic<std::uint64_t> reclaimed_{0};
  std::uint64_t capacity_;
  Tier tier_;
  std::mt19937_64 random_;
  std::vector<Dialog> dialogs_;
  std::size_t current_{0};
  std::uint64_t left_in_turn_{0};
  std::uint64_t stored_bytes_{0};
  std::uint64_t stored_values_{0};
};

}  // namespace akv::memory::test
