// The 64 bytes before every payload on a card (docs/internals/protocol.md, "Values on a card").
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>

#include "kv/keys.hpp"

namespace akv::kv {

inline constexpr std::size_t kEnvelopeBytes = 64;
inline constexpr std::uint32_t kEnvelopeMagic = 0x45564B41;  // "AKVE"
inline constexpr std::uint8_t kEnvelopeVersion = 2;

using EnvelopeBytes = std::array<std::byte, kEnvelopeBytes>;

// A value's place in its chain. Software cards use links to choose values to evict. Verification ignores
// links.
struct Link {
  std::array<std::byte, 6> parent{};  // the start of the previous value's card key; zero if there is none
  std::uint8_t flags{0};              // kTrailingFlag, and the generation_tag() in the other bits

  void set_parent(const CardKey& key) noexcept;
  bool operator==(const Link&) const = default;
};

// A bit of Link::flags that marks a block that later blocks do not need, such as a sliding window's block.
inline constexpr std::uint8_t kTrailingFlag = 0x80;

struct Envelope {
  EngineKey key{};  // the engine key, or the value's Seal if the namespace has a secret
  std::uint32_t namespace_id{0};
  std::uint16_t fragment_index{0};
  std::uint16_t fragment_count{1};
  std::uint32_t total_length{0};  // bytes of the whole value
  std::uint32_t value_crc{0};     // CRC-32C of the whole value
  Link link{};

  // Returns the size of this fragment's payload, in bytes. Requires fragment_count >= 1.
  [[nodiscard]] std::uint32_t payload_length() const noexcept;
  bool operator==(const Envelope&) const = default;
};

// Reasons for which a value fails verification.
enum class Mismatch : std::uint8_t {
  none,
  short_value,      // shorter than an envelope
  magic,            // not written by akv
  version,          // an envelope of another version
  envelope_crc,     // the envelope was damaged
  wrong_namespace,  // the value belongs to another namespace
  wrong_key,        // the value belongs to another engine key
  wrong_fragment,   // unexpected fragment index or count
  wrong_length,     // lengths that contradict each other or the value's size on the card
  payload_crc,      // the payload was damaged
};

[[nodiscard]] std::string_view to_string(Mismatch mismatch) noexcept;

[[nodiscard]] EnvelopeBytes encode(const Envelope& envelope) noexcept;

// Checks magic, CRC and version. Sets `envelope` only on success.
[[nodiscard]] Mismatch decode(std::span<const std::byte, kEnvelopeBytes> bytes, Envelope& envelope) noexcept;

// The values that an envelope must agree with.
struct Expected {
  EngineKey key{};
  std::uint32_t namespace_id{0};
  std::uint32_t value_size{0};  // the value's size on the card in bytes, envelope included
};

// Checks the envelope of fragment 0. The caller still has to check the payload against value_crc.
[[nodiscard]] Mismatch verify_first(const Envelope& envelope, const Expected& expected) noexcept;
// Checks the envelope of fragment `index` (>= 1) against `first`, the envelope of fragment 0.
[[nodiscard]] Mismatch verify_fragment(const Envelope& envelope, const Expected& expected,
                                       const Envelope& first, std::uint16_t index) noexcept;

}  // namespace akv::kv
