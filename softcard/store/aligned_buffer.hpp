// Buffers for O_DIRECT.
#pragma once

#include <cstddef>

#include "softcard/common/value.hpp"
#include "softcard/store/file_format.hpp"

namespace akv::softcard {

// Allocates an uninitialized buffer aligned and sized for O_DIRECT. Throws std::bad_alloc.
[[nodiscard]] SharedBytes allocate_aligned(std::size_t bytes);
// Returns true if the value lies in a buffer from allocate_aligned(), at its value_offset(). O_DIRECT
// can then write its record without a copy.
[[nodiscard]] bool has_record_layout(const Value& value) noexcept;
// Returns the memory that allocate_aligned(bytes) consumes.
[[nodiscard]] constexpr std::size_t aligned_allocation_bytes(std::size_t bytes) noexcept {
  return round_up(bytes, kDirectAlign) + kDirectAlign;
}

}  // namespace akv::softcard
