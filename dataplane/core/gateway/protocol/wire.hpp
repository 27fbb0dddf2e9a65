// Constants, header and fixed-size bodies of the client protocol (docs/reference/protocol.md).
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>

namespace akv::gateway::wire {

inline constexpr std::uint32_t kMagic = 0x31564B41;  // "AKV1"
inline constexpr std::uint16_t kVersion = 1;
inline constexpr std::size_t kHeaderBytes = 32;
inline constexpr std::uint16_t kReply = 0x8000;
inline constexpr std::uint16_t kErrorOpcode = 0xFFFF;
inline constexpr std::uint32_t kFeatureArena = 1;
inline constexpr std::uint32_t kFeatureRegions = 2;
inline constexpr std::uint32_t kFeaturePidfd = 4;
inline constexpr std::uint32_t kFeatureReleaseSocket = 8;
inline constexpr std::uint16_t kRegionArena = 0;
inline constexpr std::uint16_t kRegionInline = 0xFFFF;
// Entry flag: the gateway may overwrite kHeadroomBytes before the buffer.
inline constexpr std::uint16_t kEntryHeadroom = 1;
inline constexpr std::uint32_t kHeadroomBytes = 64;
// Flags in the status field of a request.
inline constexpr std::uint16_t kPrefixOnly = 1;  // EXISTS
inline constexpr std::uint16_t kAnchored = 2;    // EXISTS, PUT and ANCHOR: the last prefix key is an anchor
inline constexpr std::uint16_t kTrailing = 4;    // PUT: later blocks do not need these
inline constexpr std::uint32_t kMaxBatch = 4096;
inline constexpr std::uint32_t kMaxPrefix = 65'536;
inline constexpr std::uint32_t kMaxBodyBeforeHello = 4096;
inline constexpr std::size_t kKeyBytes = 32;
inline constexpr std::size_t kNonceBytes = 32;
inline constexpr std::size_t kMacBytes = 32;
inline constexpr std::size_t kMaxNamespaceBytes = 128;
inline constexpr std::size_t kTransferEntryBytes = 48;
inline constexpr std::size_t kGetReplyEntryBytes = 8;
inline constexpr std::size_t kExistsReplyBytes = 8;
inline constexpr std::size_t kWelcomeBytes = 80;
inline constexpr std::size_t kReportBytes = 24;
inline constexpr std::size_t kMaxAnnouncementBytes = 4096;
inline constexpr std::size_t kRegisterBytes = 16;
inline constexpr std::size_t kRegionBytes = 8;  // reply to REGISTER

enum class Opcode : std::uint16_t {
  hello = 1,
  cancel = 2,
  report = 3,
  put = 4,
  get = 5,
  exists = 6,
  remove = 7,
  stats = 8,
  register_region = 9,
  released = 11,  // sent only by the gateway
  clear = 12,
  anchor = 13,
  announce = 14,
};

enum class FrameStatus : std::uint16_t {
  ok = 0,
  busy = 1,
  auth_required = 2,
  auth_failed = 3,
  bad_request = 4,
  unsupported = 5,
  no_memory = 6,
  shutting_down = 8,
};

enum class EntryStatus : std::uint32_t {
  ok = 0,
  miss = 1,
  not_stored = 2,
  too_large = 3,
  bad_buffer = 4,
  too_small = 5,
  late = 6,
};

// The reason why an engine did not get a block of its prompt.
enum class MissReason : std::uint8_t {
  // The lookup did not find it.
  lookup_absent,
  lookup_unavailable,
  lookup_timeout,
  lookup_declined,
  // The lookup found it. Only the client knows these.
  load_declined,
  load_failed,
  load_unusable,
};
inline constexpr std::array kMissReasonNames{"lookup_absent",   "lookup_unavailable", "lookup_timeout",
                                             "lookup_declined", "load_declined",      "load_failed",
                                             "load_unusable"};

using Nonce = std::array<std::byte, kNonceBytes>;
using Mac = std::array<std::byte, kMacBytes>;

struct Header {
  std::uint32_t body_len{0};
  std::uint16_t opcode{0};
  std::uint16_t status{0};
  std::uint32_t count{0};
  std::uint64_t request_id{0};
  std::uint32_t timeout_ms{0};
  std::uint32_t prefix_count{0};

  [[nodiscard]] bool is(Opcode other) const noexcept { return opcode == static_cast<std::uint16_t>(other); }
  bool operator==(const Header&) const = default;
};

void encode_header(const Header& header, std::span<std::byte, kHeaderBytes> to) noexcept;
// Returns nullopt if the magic is wrong.
[[nodiscard]] std::optional<Header> decode_header(std::span<const std::byte, kHeaderBytes> from) noexcept;

struct Hello {
  std::uint16_t version_min{0};
  std::uint16_t version_max{0};
  std::uint32_t features{0};
  std::uint64_t arena_bytes{0};
  Nonce client_nonce{};
  Mac mac{};
  std::string namespace_name;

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

// One entry of PUT or GET.
struct TransferEntry {
  const std::byte* key{nullptr};  // 32 bytes within the frame
  std::uint64_t offset{0};
  std::uint32_t length{0};
  std::uint16_t region{0};
  std::uint16_t flags{0};
};

[[nodiscard]] TransferEntry decode_transfer(std::span<const std::byte, kTransferEntryBytes> from) noexcept;

}  // namespace akv::gateway::wire
