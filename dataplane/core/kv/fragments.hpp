// Splits a value that exceeds a card's maximum value size into fragments.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>

namespace akv::kv {

inline constexpr std::uint16_t kMaxFragments = 16'384;
inline constexpr std::uint32_t kFragmentAlign = 4096;

// `total` bytes in `count` fragments of equal, page-aligned length, except for a shorter last one.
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

// Returns the split of `total` (>= 1) bytes with the fewest fragments that fit `max_value_bytes` including
// their envelope, or nullopt if there is none.
[[nodiscard]] std::optional<Split> split_for(std::uint32_t total, std::uint32_t max_value_bytes) noexcept;

}  // namespace akv::kv
