#include "kv/envelope.hpp"

#include <algorithm>

#include "base/bytes.hpp"
#include "base/crc32c.hpp"
#include "kv/fragments.hpp"

namespace akv::kv {
namespace {

// Offsets of the fields.
constexpr std::size_t kMagic = 0;
constexpr std::size_t kVersion = 4;
constexpr std::size_t kFlags = 5;
constexpr std::size_t kFragmentIndex = 6;
constexpr std::size_t kFragmentCount = 8;
constexpr std::size_t kParent = 10;
constexpr std::size_t kKey = 16;
constexpr std::size_t kNamespace = 48;
constexpr std::size_t kTotalLength = 52;
constexpr std::size_t kValueCrc = 56;
constexpr std::size_t kEnvelopeCrc = 60;

Mismatch verify_common(const Envelope& envelope, const Expected& expected) noexcept {
  if (envelope.namespace_id != expected.namespace_id) return Mismatch::wrong_namespace;
  if (envelope.key != expected.key) return Mismatch::wrong_key;
  return Mismatch::none;
}

}  // namespace

void Link::set_parent(const CardKey& key) noexcept {
  std::copy_n(key.begin(), parent.size(), parent.begin());
}

std::uint32_t Envelope::payload_length() const noexcept {
  return Split(total_length, fragment_count).length(fragment_index);
}

std::string_view to_string(Mismatch mismatch) noexcept {
  switch (mismatch) {
    case Mismatch::none:
      return "none";
    case Mismatch::short_value:
      return "short_value";
    case Mismatch::magic:
      return "magic";
    case Mismatch::version:
      return "version";
    case Mismatch::envelope_crc:
      return "envelope_crc";
    case Mismatch::wrong_namespace:
      return "wrong_namespace";
    case Mismatch::wrong_key:
      return "wrong_key";
    case Mismatch::wrong_fragment:
      return "wrong_fragment";
    case Mismatch::wrong_length:
      return "wrong_length";
    case Mismatch::payload_crc:
      return "payload_crc";
  }
  return "unknown";
}

EnvelopeBytes encode(const Envelope& envelope) noexcept {
  EnvelopeBytes bytes{};
  store_le(bytes.data() + kMagic, kEnvelopeMagic);
  store_le(bytes.data() + kVersion, kEnvelopeVersion);
  store_le(bytes.data() + kFragmentIndex, envelope.fragment_index);
  store_le(bytes.data() + kFragmentCount, envelope.fragment_count);
  store_le(bytes.data() + kNamespace, envelope.namespace_id);
  std::ranges::copy(envelope.key, bytes.data() + kKey);
  store_le(bytes.data() + kFlags, envelope.link.flags);
  std::ranges::copy(envelope.link.parent, bytes.data() + kParent);
  store_le(bytes.data() + kTotalLength, envelope.total_length);
  store_le(bytes.data() + kValueCrc, envelope.value_crc);
  store_le(bytes.data() + kEnvelopeCrc, crc32c(std::span(bytes).first<kEnvelopeCrc>()));
  return bytes;
}

Mismatch decode(std::span<const std::byte, kEnvelopeBytes> bytes, Envelope& envelope) noexcept {
  if (load_le<std::uint32_t>(bytes.data() + kMagic) != kEnvelopeMagic) return Mismatch::magic;
  if (load_le<std::uint32_t>(bytes.data() + kEnvelopeCrc) != crc32c(bytes.first<kEnvelopeCrc>())) {
    return Mismatch::envelope_crc;
  }
  if (load_le<std::uint8_t>(bytes.data() + kVersion) != kEnvelopeVersion) return Mismatch::version;
  envelope.fragment_index = load_le<std::uint16_t>(bytes.data() + kFragmentIndex);
  envelope.fragment_count = load_le<std::uint16_t>(bytes.data() + kFragmentCount);
  envelope.namespace_id = load_le<std::uint32_t>(bytes.data() + kNamespace);
  std::copy_n(bytes.data() + kKey, envelope.key.size(), envelope.key.begin());
  envelope.link.flags = load_le<std::uint8_t>(bytes.data() + kFlags);
  std::copy_n(bytes.data() + kParent, envelope.link.parent.size(), envelope.link.parent.begin());
  envelope.total_length = load_le<std::uint32_t>(bytes.data() + kTotalLength);
  envelope.value_crc = load_le<std::uint32_t>(bytes.data() + kValueCrc);
  return Mismatch::none;
}

Mismatch verify_first(const Envelope& envelope, const Expected& expected) noexcept {
  if (const Mismatch common = verify_common(envelope, expected); common != Mismatch::none) return common;
  const bool valid = envelope.fragment_index == 0 && envelope.fragment_count >= 1 &&
                     envelope.fragment_count <= kMaxFragments && envelope.total_length >= 1;
  if (!valid) return Mismatch::wrong_fragment;
  const Split split(envelope.total_length, envelope.fragment_count);
  if (!split.valid()) return Mismatch::wrong_fragment;
  return kEnvelopeBytes + split.length(0) == expected.value_size ? Mismatch::none : Mismatch::wrong_length;
}

Mismatch verify_fragment(const Envelope& envelope, const Expected& expected, const Envelope& first,
                         std::uint16_t index) noexcept {
  if (const Mismatch common = verify_common(envelope, expected); common != Mismatch::none) return common;
  if (envelope.fragment_index != index || envelope.fragment_count != first.fragment_count) {
    return Mismatch::wrong_fragment;
  }
  const Split split(first.total_length, first.fragment_count);
  const bool fits = envelope.total_length == first.total_length &&
                    kEnvelopeBytes + split.length(index) == expected.value_size;
  return fits ? Mismatch::none : Mismatch::wrong_length;
}

}  // namespace akv::kv
