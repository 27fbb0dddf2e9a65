#include "gateway/protocol/wire.hpp"

#include <algorithm>

#include "base/bytes.hpp"
#include "kv/tenant_names.hpp"

namespace akv::wire {
namespace {

constexpr std::size_t kHelloFixedBytes = 82;

bool valid_utf8_tail(std::string_view text, std::size_t& position, unsigned lead) {
  const std::size_t continuation_bytes = lead >= 0xF0 ? 3 : lead >= 0xE0 ? 2 : 1;
  if (position + continuation_bytes > text.size()) return false;
  unsigned code = lead & (0x3FU >> continuation_bytes);
  for (std::size_t i = 0; i < continuation_bytes; ++i, ++position) {
    const auto next = static_cast<unsigned char>(text[position]);
    if ((next & 0xC0U) != 0x80U) return false;
    code = code << 6U | (next & 0x3FU);
  }
  constexpr std::array<unsigned, 4> kSmallest{0, 0x80, 0x800, 0x10000};
  return code >= kSmallest[continuation_bytes] && code <= 0x10FFFF && (code < 0xD800 || code > 0xDFFF);
}

// Returns true if `text` is valid UTF-8 and contains no NUL.
bool valid_text(std::string_view text) {
  for (std::size_t position = 0; position < text.size();) {
    const auto lead = static_cast<unsigned char>(text[position++]);
    if (lead == 0) return false;
    if (lead < 0x80) continue;
    if (lead < 0xC2 || lead > 0xF4 || !valid_utf8_tail(text, position, lead)) return false;
  }
  return true;
}

}  // namespace

void encode_header(const Header& header, std::span<std::byte, kHeaderBytes> to) noexcept {
  store(to.data(), header);
}

std::optional<Header> decode_header(std::span<const std::byte, kHeaderBytes> from) noexcept {
  const auto header = load<Header>(from.data());
  if (header.magic != kMagic) return std::nullopt;
  return header;
}

Hello decode_hello(std::span<const std::byte> body) {
  if (body.size() < kHelloFixedBytes) {
    throw BadBody{"HELLO has " + std::to_string(body.size()) + " bytes, fewer than " +
                  std::to_string(kHelloFixedBytes)};
  }
  Hello hello{.version_min = load_le<std::uint16_t>(body.data()),
              .version_max = load_le<std::uint16_t>(body.data() + 2),
              .features = load_le<std::uint16_t>(body.data() + 4),
              .release = {load_le<std::uint16_t>(body.data() + 6)},
              .arena_bytes = load_le<std::uint64_t>(body.data() + 8),
              .client_nonce = {},
              .mac = {},
              .namespace_name = {}};
  std::copy_n(body.data() + 16, kNonceBytes, hello.client_nonce.begin());
  std::copy_n(body.data() + 48, kMacBytes, hello.mac.begin());
  const std::size_t length = load_le<std::uint16_t>(body.data() + 80);
  if (body.size() != kHelloFixedBytes + length) {
    throw BadBody{"HELLO's namespace of " + std::to_string(length) + " bytes does not match the body length"};
  }
  hello.namespace_name.assign(reinterpret_cast<const char*>(body.data() + kHelloFixedBytes), length);
  if (length == 0 || length > kMaxNamespaceBytes || !valid_text(hello.namespace_name)) {
    throw BadBody{"the namespace must be 1 to 128 bytes of UTF-8 without NUL"};
  }
  if (kv::is_tenant(hello.namespace_name))
    throw BadBody{"the namespace must not contain the character U+001F, which separates a tenant's name"};
  return hello;
}

void encode_welcome(const Welcome& welcome, std::span<std::byte, kWelcomeBytes> to) noexcept {
  std::ranges::fill(to, std::byte{0});
  store_le(to.data(), welcome.version);
  store_le(to.data() + 4, welcome.features);
  store_le(to.data() + 8, welcome.arena_bytes);
  store_le(to.data() + 16, welcome.max_regions);
  store_le(to.data() + 20, welcome.max_batch);
  store_le(to.data() + 24, welcome.credits);
  store_le(to.data() + 28, welcome.max_frame);
  store_le(to.data() + 32, welcome.max_value);
  store_le(to.data() + 36, welcome.max_entries);
  store_le(to.data() + 40, welcome.session_id);
  std::ranges::copy(welcome.server_mac, to.data() + 48);
}

}  // namespace akv::wire
