// Splits a value that exceeds a card's maximum value size into fragments.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

namespace akv::kv {

inline constexpr std::uint16_t kMaxFragments = 16'384;
inline constexpr std::uint32_t kFragmentAlign = 4096;

// A division of `total` bytes into `count` fragments. All fragments but the last have the same length, a
// multiple of kFragmentAlign. The last fragment may be shorter.
class Split {
 public:
  // `total` and `count` must be at least 1.
  Split(std::uint32_t total, std::uint16_t count) noexcept;

  [[nodiscard]] std::uint16_t count() const noexcept { return count_; }
  [[nodiscard]] std::uint32_t total() const noexcept { return total_; }
  // False if the last fragment would be empty, which happens only with the fields of a damaged envelope.
  [[nodiscard]] bool valid() const noexcept;
  // The position and length of a fragment's payload within the value, in bytes. Requires index < count().
  [[nodiscard]] std::size_t offset(std::uint16_t index) const noexcept;
  [[nodiscard]] std::uint32_t length(std::uint16_t index) const noexcept;

 private:
  std::uint32_t total_;
  std::uint16_t count_;
  std::uint32_t fragment_bytes_;
};

// Splits `total` (>= 1) bytes into the fewest fragments such that each fragment and its envelope fit in
// `max_value_bytes`. Returns nullopt if no such split exists.
[[nodiscard]] std::optional<Split> split_for(std::uint32_t total, std::uint32_t max_value_bytes) noexcept;

}  // namespace akv::kv
