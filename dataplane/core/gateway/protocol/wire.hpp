// Encodes and decodes frame headers and HELLO bodies, on top of the wire format that the client shares.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "base/release.hpp"
#include "integration/core/wire_format.hpp"

namespace akv::wire {

using Nonce = std::array<std::byte, kNonceBytes>;
using Mac = std::array<std::byte, kMacBytes>;

void encode_header(const Header& header, std::span<std::byte, kHeaderBytes> to) noexcept;
// Returns nullopt if the magic is wrong.
[[nodiscard]] std::optional<Header> decode_header(std::span<const std::byte, kHeaderBytes> from) noexcept;

struct Hello {
  std::uint16_t version_min{0};
  std::uint16_t version_max{0};
  std::uint16_t features{0};
  Release release{};
  std::uint64_t arena_bytes{0};
  Nonce client_nonce{};
  Mac mac{};
  std::string namespace_name;

  // The newest version that neither side exceeds.
  [[nodiscard]] std::uint16_t common_version() const noexcept { return std::min(version_max, kVersion); }
  [[nodiscard]] bool mac_is_zero() const noexcept { return mac == Mac{}; }
};

// A malformed request body. The session remains usable.
struct BadBody {
  std::string text;
};

// Throws BadBody.
[[nodiscard]] Hello decode_hello(std::span<const std::byte> body);

// Body of the reply to HELLO.
struct Welcome {
  std::uint16_t version{kVersion};
  std::uint32_t features{0};
  std::uint64_t arena_bytes{0};
  std::uint32_t max_regions{0};
  std::uint32_t max_batch{kMaxBatch};
  std::uint32_t credits{0};
  std::uint32_t max_frame{0};
  std::uint32_t max_value{0};
  std::uint32_t max_entries{0};
  std::uint64_t session_id{0};
  Mac server_mac{};
};

void encode_welcome(const Welcome& welcome, std::span<std::byte, kWelcomeBytes> to) noexcept;

}  // namespace akv::wire
