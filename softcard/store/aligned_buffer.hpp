// Buffers for O_DIRECT.
#pragma once

#include <cstddef>

#include "softcard/common/value.hpp"
#include "softcard/store/file_format.hpp"

namespace akv::softcard {

// Allocates an uninitialized buffer aligned and sized for O_DIRECT. Throws std::bad_alloc.
[[nodiscard]] SharedBytes allocate_aligned(std::size_t bytes);
// Returns true if the value starts value_offset() bytes into a buffer from allocate_aligned(). The record's
// header then fits in front of the value, so O_DIRECT can write the record without a copy.
[[nodiscard]] bool has_record_layout(const Value& value) noexcept;
// Returns the memory that allocate_aligned(bytes) consumes.
[[nodiscard]] constexpr std::size_t aligned_allocation_bytes(std::size_t bytes) noexcept {
  return round_up(bytes, kDirectAlign) + kDirectAlign;
}

}  // namespace akv::softcard
