// Fuzzes envelope decoding and the fragment layout of envelopes that pass verification.
#include "input.hpp"
#include "kv/envelope.hpp"
#include "kv/fragments.hpp"

namespace akv::fuzz {
namespace {

using kv::Mismatch;

void check_split(const kv::Envelope& envelope) {
  const kv::Split split(envelope.total_length, envelope.fragment_count);
  check(split.valid(), "a verified envelope has a valid split");
  std::uint64_t sum = 0;
  for (std::uint16_t i = 0; i < split.count(); ++i) {
    check(split.length(i) > 0, "no fragment is empty");
    check(split.offset(i) == sum, "fragments are contiguous");
    sum += split.length(i);
  }
  check(sum == envelope.total_length, "the fragments cover the value");
}

void decode(std::span<const std::byte, kv::kEnvelopeBytes> bytes, Input& input) {
  kv::Envelope envelope;
  if (kv::decode(bytes, envelope) != Mismatch::none) return;
  const auto encoded = kv::encode(envelope);
  check(std::ranges::equal(encoded, bytes), "decoding and encoding round-trip");
  const kv::Expected expected{.key = envelope.key,
                              .namespace_id = envelope.namespace_id,
                              .value_size = input.number<std::uint32_t>()};
  if (kv::verify_first(envelope, expected) != Mismatch::none) return;
  check(envelope.payload_length() + kv::kEnvelopeBytes == expected.value_size,
        "the payload length matches the stored size");
  check(envelope.payload_length() <= envelope.total_length, "a fragment is part of the value");
  check_split(envelope);
  const auto index = static_cast<std::uint16_t>(1 + input.number<std::uint8_t>());
  static_cast<void>(kv::verify_fragment(envelope, expected, envelope, index));
}

}  // namespace
}  // namespace akv::fuzz

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  akv::fuzz::Input input(data, size);
  akv::kv::EnvelopeBytes bytes{};
  const bool fix_crc = (input.number<std::uint8_t>() & 1U) != 0;
  std::ranges::copy(input.bytes(bytes.size()), bytes.begin());
  if (fix_crc) {  // the fuzzer cannot find a valid CRC by itself
    akv::kv::Envelope envelope;
    std::memcpy(envelope.key.data(), bytes.data() + 16, envelope.key.size());
    std::memcpy(&envelope.namespace_id, bytes.data() + 48, 4);
    std::memcpy(&envelope.fragment_index, bytes.data() + 6, 2);
    std::memcpy(&envelope.fragment_count, bytes.data() + 8, 2);
    std::memcpy(&envelope.total_length, bytes.data() + 52, 4);
    std::memcpy(&envelope.value_crc, bytes.data() + 56, 4);
    bytes = akv::kv::encode(envelope);
  }
  akv::fuzz::decode(bytes, input);
  return 0;
}
