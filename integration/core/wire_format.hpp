// The wire format of the client protocol (docs/internals/protocol.md), for both the gateway and the client.
//
// This header is in the client's folder, and may use only the standard library, because the client builds
// without the rest of the repository. tests/unit/client/test_wire_format.py checks the Python constants
// against this header.
#pragma once

#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <type_traits>

namespace akv::wire {

inline constexpr std::uint32_t kMagic = 0x31564B41;  // "AKV1"
// Increment the version with any change, even a new opcode or flag. tests/formats has a recording of each
// version.
inline constexpr std::uint16_t kVersion = 5;
// The wire version of the first release. A gateway supports every version from kOldestVersion to kVersion.
inline constexpr std::uint16_t kOldestVersion = 2;
inline constexpr std::uint16_t kMemoryTierVersion = 3;  // the first version whose frames mention the tier
inline constexpr std::uint16_t kBacklogVersion = 4;     // the first version whose replies mention the backlog
inline constexpr std::uint16_t kTenantVersion = 5;      // the first version whose frames can name a tenant
inline constexpr std::uint16_t kReply = 0x8000;  // set in the opcode of every frame that the gateway sends
inline constexpr std::uint16_t kErrorOpcode = 0xFFFF;

// Features that HELLO negotiates.
inline constexpr std::uint32_t kFeatureArena = 1;
inline constexpr std::uint32_t kFeatureRegions = 2;
inline constexpr std::uint32_t kFeaturePidfd = 4;
inline constexpr std::uint32_t kFeatureReleaseSocket = 8;
inline constexpr std::uint32_t kFeatureFence = 16;
// The client promises that a key's value never changes. Granted only if the gateway has a memory tier.
inline constexpr std::uint32_t kFeatureImmutableValues = 32;
// Granted if the gateway has a maximum age, so that an anchored PUT renews the values that are stored.
inline constexpr std::uint32_t kFeatureMaxAge = 64;

// Flags in the status field of a request.
inline constexpr std::uint16_t kPrefixOnly = 1;  // EXISTS: stop at the first absent key
// EXISTS, PUT and ANCHOR: the last prefix key is an anchor, a key whose card the request must use.
inline constexpr std::uint16_t kAnchored = 2;
inline constexpr std::uint16_t kTrailing = 4;     // PUT: later blocks do not depend on these values
inline constexpr std::uint16_t kNoCopy = 8;       // GET: keep no copy of values from other servers
inline constexpr std::uint16_t kMemoryOnly = 16;  // PUT and ANCHOR: wait for no card
inline constexpr std::uint16_t kHistory = 32;     // STATS: list the engines that have used the namespace
// The body ends with a tenant's name and its u8 length, and the request applies to that tenant.
inline constexpr std::uint16_t kTenant = 64;

// No card has this id, so that a client can use it for the memory tier.
inline constexpr std::uint32_t kMemoryCard = 0xFFFFFFFF;

// Region numbers that REGISTER never returns.
inline constexpr std::uint16_t kRegionArena = 0;
inline constexpr std::uint16_t kRegionInline = 0xFFFF;

// Flag of a Buffer: the gateway may overwrite the kHeadroomBytes that precede the buffer.
inline constexpr std::uint16_t kEntryHeadroom = 1;
inline constexpr std::uint32_t kHeadroomBytes = 64;

inline constexpr std::uint32_t kMaxBatch = 4096;            // entries per frame
inline constexpr std::uint32_t kMaxPrefix = 65'536;         // prefix keys per frame
inline constexpr std::uint32_t kMaxBodyBeforeHello = 4096;  // bytes
inline constexpr std::size_t kMaxNamespaceBytes = 128;      // also of a tenant's full name
inline constexpr std::size_t kMaxTenantBytes = 64;
inline constexpr std::size_t kMaxAnnouncementBytes = 4096;
inline constexpr std::size_t kKeyBytes = 32;
inline constexpr std::size_t kNonceBytes = 32;
inline constexpr std::size_t kMacBytes = 32;
inline constexpr std::size_t kWelcomeBytes = 80;  // the reply to HELLO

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
  tenant_refused = 9,
};

enum class EntryStatus : std::uint32_t {
  ok = 0,
  miss = 1,
  not_stored = 2,
  too_large = 3,
  bad_buffer = 4,
  too_small = 5,
  late = 6,  // a card may access the buffer until the gateway sends RELEASED
};

// The reason why an engine did not get a block of its prompt.
enum class MissReason : std::uint8_t {
  // The lookup did not find the block.
  lookup_absent,
  lookup_unavailable,
  lookup_timeout,
  lookup_declined,
  // The lookup found the block, but the engine did not get it. Only the client can detect these cases.
  load_declined,
  load_failed,
  load_unusable,
};
inline constexpr std::array kMissReasonNames{"lookup_absent",   "lookup_unavailable", "lookup_timeout",
                                             "lookup_declined", "load_declined",      "load_failed",
                                             "load_unusable"};

// The selectors of a REPORT for the figures that only an engine knows. Lower values are for MissReason.
enum class EngineCounter : std::uint16_t {
  restored_tokens = 256,
  prefill_saved_ms,
  // The tokens of prompts by their source.
  tokens_engine,
  tokens_memory,
  tokens_drives,
  tokens_peers,
  tokens_computed,
};
inline constexpr std::array kEngineCounterNames{"restored_tokens", "prefill_saved_ms", "tokens_engine",
                                                "tokens_memory",   "tokens_drives",    "tokens_peers",
                                                "tokens_computed"};

// The selector of a REPORT whose amount is the size of the largest value among its `puts_too_large`.
inline constexpr std::uint16_t kLargestValueSelector = 512;

// The structures below are sent in their in-memory representation.
static_assert(std::endian::native == std::endian::little);

struct Header {
  std::uint32_t magic{kMagic};
  std::uint32_t body_len{0};  // bytes after the header
  std::uint16_t opcode{0};
  std::uint16_t status{0};  // flags in a request, a FrameStatus in a reply
  std::uint32_t count{0};   // entries
  std::uint64_t request_id{0};
  std::uint32_t timeout_ms{0};  // from the frame's arrival; 0 selects the gateway's default
  std::uint32_t prefix_count{0};

  [[nodiscard]] bool is(Opcode other) const noexcept { return opcode == static_cast<std::uint16_t>(other); }
  bool operator==(const Header&) const = default;
};

// The location of a value. `offset` is in bytes from the start of the region.
struct Buffer {
  std::uint64_t offset{0};
  std::uint32_t length{0};
  std::uint16_t region{0};
  std::uint16_t flags{0};
};

// One entry of PUT or GET.
struct TransferEntry {
  std::array<std::byte, kKeyBytes> key{};
  Buffer buffer;
};

// One entry of the reply to GET. The replies to PUT, DELETE and ANCHOR have only an EntryStatus per entry.
struct GetReplyEntry {
  EntryStatus status{};
  std::uint32_t length{0};  // bytes of the stored value for ok and too_small, otherwise 0
};

// The start of the reply to EXISTS. A bitmap with one bit per key follows.
struct ExistsReply {
  std::uint16_t prefix{0};       // leading keys that are present
  std::uint16_t miss_reason{0};  // the MissReason of the first missing key
  std::uint32_t card{0};  // id of the card that has the last key found, or of the anchor's card; 0 for none
};

// The byte range to register, within the file whose descriptor came with the frame.
struct RegisterBody {
  std::uint64_t offset{0};
  std::uint64_t length{0};
};

struct RegisterReply {
  std::uint16_t region{0};
  std::array<std::byte, 6> reserved{};
};

// Increments of the gateway's counters, for outcomes that only the client sees.
struct ReportBody {
  std::uint64_t hits_discarded{0};
  std::uint64_t puts_too_large{0};
  std::uint32_t amount{0};
  std::uint32_t selector{0};  // a MissReason, an EngineCounter or kLargestValueSelector; others are ignored
};

inline constexpr std::size_t kHeaderBytes = sizeof(Header);
inline constexpr std::size_t kTransferEntryBytes = sizeof(TransferEntry);
inline constexpr std::size_t kGetReplyEntryBytes = sizeof(GetReplyEntry);
inline constexpr std::size_t kExistsReplyBytes = sizeof(ExistsReply);

// A type whose bytes can be sent, because it has no padding.
template <typename T>
concept Unpadded = std::has_unique_object_representations_v<T>;

// Reads a T from any address. The caller checks the bounds.
template <Unpadded T>
[[nodiscard]] T load(const void* from) noexcept {
  T value;
  std::memcpy(&value, from, sizeof value);
  return value;
}

// Writes a T to any address, and returns the address after it. The caller checks the bounds.
template <typename Byte, Unpadded T>
Byte* store(Byte* to, const T& value) noexcept {
  static_assert(sizeof(Byte) == 1);
  std::memcpy(to, &value, sizeof value);
  return to + sizeof value;
}

}  // namespace akv::wire
