// The fields of a gateway's envelope that guide eviction (docs/internals/protocol.md, "Values on a card").
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "base/bytes.hpp"

namespace akv {

// The first bytes of a key. A collision affects only the order of eviction.
using ShortKey = std::array<std::byte, 6>;

inline constexpr std::uint8_t kTrailingFlag = 0x80;

// Returns the bytes for which a full card is sure to have room. The rest may be spare segments and garbage.
[[nodiscard]] constexpr std::uint64_t assured_bytes(std::uint64_t capacity) noexcept {
  return capacity / 2;
}

// A value's namespace and place in its dialog. This struct is stored on the drives. Its fields are untrusted.
struct Lineage {
  std::uint32_t namespace_id{0};
  ShortKey parent{};              // key of the preceding value in the chain; zero if there is none
  std::uint8_t flags{0};          // copied from the envelope
  std::uint8_t later_segment{0};  // 1 if the fragment index is not 0; unrelated to log segments

  // Returns true for a sliding-window block or a recurrent state. The dialog's later blocks remain usable
  // when such a value is evicted.
  [[nodiscard]] bool trailing() const noexcept { return (flags & kTrailingFlag) != 0; }
  // Returns the other bits of the flags, which kv::generation_tag() has computed.
  [[nodiscard]] std::uint8_t generation_tag() const noexcept { return flags % kTrailingFlag; }
};
static_assert(sizeof(Lineage) == 12);

[[nodiscard]] inline bool has_envelope(std::span<const std::byte> value) noexcept {
  constexpr std::size_t envelope_bytes = 64;
  const auto magic_and_version = as_byte_span("AKVE\x02");
  return value.size() >= envelope_bytes &&
         std::ranges::equal(value.first(magic_and_version.size()), magic_and_version);
}

// Returns the length of the whole value of which `value` is one of several fragments, or else nullopt.
[[nodiscard]] inline std::optional<std::uint32_t> read_unsplit_length(
    std::span<const std::byte> value) noexcept {
  constexpr std::size_t fragment_count_offset = 8;
  constexpr std::size_t total_length_offset = 52;
  if (!has_envelope(value) || load_le<std::uint16_t>(&value[fragment_count_offset]) <= 1) return std::nullopt;
  return load_le<std::uint32_t>(&value[total_length_offset]);
}

// Parses the envelope at the start of `value`. A value without an envelope has no parent and belongs to
// namespace 0.
[[nodiscard]] inline Lineage read_lineage(std::span<const std::byte> value) noexcept {
  constexpr std::size_t flags_offset = 5;
  constexpr std::size_t fragment_index_offset = 6;
  constexpr std::size_t parent_offset = 10;
  constexpr std::size_t namespace_offset = 48;
  if (!has_envelope(value)) return {};
  Lineage lineage{.namespace_id = load_le<std::uint32_t>(&value[namespace_offset]),
                  .flags = load_le<std::uint8_t>(&value[flags_offset])};
  if (load_le<std::uint16_t>(&value[fragment_index_offset]) != 0) lineage.later_segment = 1;
  std::copy_n(&value[parent_offset], lineage.parent.size(), lineage.parent.begin());
  return lineage;
}

}  // namespace akv
