// Identify data structures (NVMe Base 2.0, 5.17.2; KV Command Set 1.0, 4.1.5), each 4,096 bytes.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <optional>
#include <span>
#include <string_view>

#include "nvme/connect.hpp"
#include "nvme/local_io.hpp"
#include "nvme/value_age.hpp"
#include "nvme/wire.hpp"

namespace akv::nvme {

// The model number of akv-softcard. A software card reports its akv release as the firmware revision.
inline constexpr std::string_view kSoftwareCardModel = "AKV software card";
inline constexpr std::uint32_t kIdentifyBytes = 4096;

// Controller or Namespace Structure (CDW10 bits 7:0).
enum class Cns : std::uint8_t {
  namespace_nvm = 0x00,
  controller = 0x01,
  active_namespaces = 0x02,
  namespace_descriptors = 0x03,
  namespace_command_set = 0x05,          // I/O command set specific; CSI in CDW11 bits 31:24
  controller_command_set = 0x06,         // I/O command set specific
  active_namespaces_command_set = 0x07,  // I/O command set specific
  namespace_independent = 0x08,
  command_set_combinations = 0x1C,
};

// Identify Controller data (CNS 01h, 5.17.2.1). Most fields that akv does not use are declared as reserved.
struct IdentifyController {
  std::uint16_t vid{0};
  std::uint16_t ssvid{0};
  char sn[20]{};  // ASCII, space-padded
  char mn[40]{};
  char fr[8]{};
  std::uint8_t rab{0};
  std::uint8_t ieee[3]{};
  std::uint8_t cmic{0};  // bit 1: the subsystem may have two or more controllers
  std::uint8_t mdts{0};  // maximum transfer = 2^mdts pages of CAP.MPSMIN; 0: no limit
  std::uint16_t cntlid{0};
  std::uint32_t ver{0};
  std::uint32_t rtd3r{0};
  std::uint32_t rtd3e{0};
  std::uint32_t oaes{0};
  std::uint32_t ctratt{0};
  std::uint8_t reserved100[11]{};
  std::uint8_t cntrltype{0};  // 1: I/O controller
  std::uint8_t reserved112[144]{};
  std::uint16_t oacs{0};
  std::uint8_t acl{0};   // Abort Command Limit, 0's based
  std::uint8_t aerl{0};  // Asynchronous Event Request Limit, 0's based
  std::uint8_t frmw{0};
  std::uint8_t lpa{0};
  std::uint8_t elpe{0};
  std::uint8_t npss{0};
  std::uint8_t reserved264[56]{};
  std::uint16_t kas{0};  // granularity of the keep-alive timer in units of 100 ms; 0: not supported
  std::uint8_t reserved322[190]{};
  std::uint8_t sqes{0};
  std::uint8_t cqes{0};
  std::uint16_t maxcmd{0};
  std::uint32_t nn{0};
  std::uint16_t oncs{0};
  std::uint16_t fuses{0};
  std::uint8_t fna{0};
  std::uint8_t vwc{0};
  std::uint8_t reserved526[10]{};
  std::uint32_t sgls{0};
  std::uint32_t mnan{0};
  std::uint8_t reserved544[224]{};
  char subnqn[256]{};
  std::uint8_t reserved1024[768]{};
  std::uint32_t ioccsz{0};  // I/O command capsule size including the SQE, in 16-byte units
  std::uint32_t iorcsz{0};
  std::uint16_t icdoff{0};  // in-capsule data offset, in 16-byte units
  std::uint8_t fcatt{0};
  std::uint8_t msdbd{0};
  std::uint8_t reserved1804[2292]{};
};
static_assert(sizeof(IdentifyController) == kIdentifyBytes);
static_assert(offsetof(IdentifyController, cmic) == 76 && offsetof(IdentifyController, ver) == 80);
static_assert(offsetof(IdentifyController, cntrltype) == 111 && offsetof(IdentifyController, oacs) == 256);
static_assert(offsetof(IdentifyController, kas) == 320 && offsetof(IdentifyController, sqes) == 512);
static_assert(offsetof(IdentifyController, maxcmd) == 514 && offsetof(IdentifyController, nn) == 516);
static_assert(offsetof(IdentifyController, sgls) == 536 && offsetof(IdentifyController, subnqn) == 768);
static_assert(offsetof(IdentifyController, ioccsz) == 1792 && offsetof(IdentifyController, msdbd) == 1803);

inline constexpr std::uint8_t kCmicMultiController = 0x02;
// OAES bit for Namespace Attribute Notices. The same bit enables them in Set Features.
inline constexpr std::uint32_t kOaesNamespaceAttribute = 1U << 8U;

inline constexpr std::uint32_t kSglsSupported = 1U;
inline constexpr std::uint32_t kSglsInCapsuleOffset = 1U << 20U;
inline constexpr std::uint32_t kSglsTransport = 1U << 21U;

// Returns the in-capsule data limit for I/O commands, from IOCCSZ and ICDOFF.
[[nodiscard]] constexpr std::uint32_t in_capsule_bytes(const IdentifyController& id) noexcept {
  constexpr std::uint32_t sqe_units = sizeof(Sqe) / 16;
  const std::uint64_t units = std::uint64_t{sqe_units} + id.icdoff;
  if (id.ioccsz <= units) return 0;
  const std::uint64_t bytes = (id.ioccsz - units) * 16;
  return bytes > 0xFFFFFFFFU ? 0xFFFFFFFFU : static_cast<std::uint32_t>(bytes);
}

// Strips trailing spaces and NULs from a fixed-width ASCII field.
template <std::size_t N>
[[nodiscard]] constexpr std::string_view trimmed(const char (&field)[N]) noexcept {
  std::size_t length = N;
  while (length > 0 && (field[length - 1] == ' ' || field[length - 1] == '\0'))
    --length;
  return {field, length};
}

// Copies `text` into a fixed-width field, truncating or padding with spaces.
template <std::size_t N>
constexpr void set_padded(char (&field)[N], std::string_view text) noexcept {
  for (std::size_t i = 0; i < N; ++i)
    field[i] = i < text.size() ? text[i] : ' ';
}

// Identify Namespace data of the NVM Command Set (CNS 00h; NVM Command Set 1.0, 4.1.5.1).
struct IdentifyNamespace {
  std::uint64_t nsze{0};
  std::uint64_t ncap{0};
  std::uint64_t nuse{0};
  std::uint8_t nsfeat{0};
  std::uint8_t nlbaf{0};  // 0's based
  std::uint8_t flbas{0};
  std::uint8_t mc{0};
  std::uint8_t dpc{0};
  std::uint8_t dps{0};
  std::uint8_t nmic{0};  // bit 0: shared between controllers
  std::uint8_t rescap{0};
  std::uint8_t reserved32[72]{};
  std::uint8_t nguid[16]{};
  std::uint8_t eui64[8]{};
  std::uint32_t
      lbaf[64]{};  // metadata bytes [15:0], log2 of the block size [23:16], relative performance [25:24]
  std::uint8_t reserved384[3712]{};
};
static_assert(sizeof(IdentifyNamespace) == kIdentifyBytes);
static_assert(offsetof(IdentifyNamespace, nmic) == 30 && offsetof(IdentifyNamespace, nguid) == 104);
static_assert(offsetof(IdentifyNamespace, lbaf) == 128);

// KV 1.0, 4.1.5.1, "KV Format Data Structure".
struct KvFormat {
  std::uint16_t key_max_bytes{0};
  std::uint8_t reserved2{0};
  std::uint8_t options{0};
  std::uint32_t value_max_bytes{0};
  std::uint32_t max_keys{0};  // 0: no limit reported
  std::uint8_t reserved12[4]{};
};
static_assert(sizeof(KvFormat) == 16);

// Eviction statistics, which a software card reports in the vendor-specific bytes of IdentifyKvNamespace
// (docs/internals/protocol.md).
struct EvictionReport {
  static constexpr std::uint64_t kSignature = 0x5443'4956'4556'4B41;  // "AKVEVICT"
  static constexpr std::uint64_t kHasEvicted = 1;
  static constexpr std::uint64_t kLowerBound = 2;  // `idle_ms` is only a lower bound
  static constexpr std::uint64_t kFull = 4;        // new values displace values that could still hit

  std::uint64_t signature{0};
  std::uint64_t flags{0};
  std::uint64_t idle_ms{0};  // mean time for which the evicted values had been unused
  std::uint64_t ms_since_eviction{0};

  [[nodiscard]] constexpr bool is_full() const noexcept {
    return signature == kSignature && (flags & kFull) != 0;
  }
};

// Drive wear statistics, which follow EvictionReport in the vendor-specific bytes. The counters begin at 0
// when the card starts. A memory-backed card reports only `uptime_ms`.
struct WearReport {
  static constexpr std::uint64_t kSignature = 0x4554'4952'5756'4B41;  // "AKVWRITE"

  std::uint64_t signature{0};
  std::uint64_t rated_dwpd_milli{0};  // rated drive writes per day, in thousandths
  std::uint64_t written_bytes{0};     // bytes that the card wrote to its drives
  std::uint64_t stored_bytes{0};      // bytes that hosts stored on the card
  std::uint64_t uptime_ms{0};
  // The bytes of one drive write: the size of the whole drives, of which the card may use only a part. 0 if
  // the card does not know its drives.
  std::uint64_t drive_bytes{0};
};

// Identify Namespace data of the KV Command Set (CNS 05h; KV 1.0, 4.1.5.1). Sizes are in bytes.
struct IdentifyKvNamespace {
  std::uint64_t nsze{0};
  std::uint8_t reserved8[8]{};
  std::uint64_t nuse{0};
  std::uint8_t nsfeat{0};
  std::uint8_t nkvf{0};  // formats, 0's based
  std::uint8_t nmic{0};
  std::uint8_t rescap{0};
  std::uint8_t fpi{0};
  std::uint8_t kvfc{0};  // bits 3:0: the format in use
  std::uint8_t reserved30[2]{};
  std::uint32_t novg{0};
  std::uint32_t anagrpid{0};
  std::uint8_t reserved40[3]{};
  std::uint8_t nsattr{0};
  std::uint16_t nvmsetid{0};
  std::uint16_t endgid{0};
  std::uint8_t nguid[16]{};
  std::uint8_t eui64[8]{};
  KvFormat formats[16]{};
  std::uint8_t reserved328[3512]{};
  EvictionReport eviction{};
  WearReport wear{};
  LocalOffer offer{};
  AgeReport age{};
  std::uint8_t vendor_specific4024[72]{};

  [[nodiscard]] constexpr KvFormat format() const noexcept { return formats[kvfc & 0xFU]; }
};
static_assert(sizeof(IdentifyKvNamespace) == kIdentifyBytes);
static_assert(offsetof(IdentifyKvNamespace, kvfc) == 29 && offsetof(IdentifyKvNamespace, nguid) == 48);
static_assert(offsetof(IdentifyKvNamespace, formats) == 72 &&
              offsetof(IdentifyKvNamespace, eviction) == 3840);

// Identify Namespace data that is independent of the I/O command set (CNS 08h, 5.17.2.8).
struct IdentifyNamespaceIndependent {
  std::uint8_t nsfeat{0};
  std::uint8_t nmic{0};
  std::uint8_t rescap{0};
  std::uint8_t fpi{0};
  std::uint32_t anagrpid{0};
  std::uint8_t nsattr{0};
  std::uint8_t reserved9{0};
  std::uint16_t nvmsetid{0};
  std::uint16_t endgid{0};
  std::uint8_t nstat{0};  // bit 0: ready
  std::uint8_t reserved15[4081]{};
};
static_assert(sizeof(IdentifyNamespaceIndependent) == kIdentifyBytes);

// Active namespace list (CNS 02h and 07h): ascending NSIDs, zero-terminated.
struct NamespaceList {
  std::uint32_t nsid[1024]{};
};
static_assert(sizeof(NamespaceList) == kIdentifyBytes);

// Supported combinations of I/O command sets (CNS 1Ch). Bit n of an entry stands for the command set with
// identifier n, such as kCsiKeyValue.
struct CommandSetCombinations {
  std::uint64_t combination[512]{};
};
static_assert(sizeof(CommandSetCombinations) == kIdentifyBytes);

// Types of Namespace Identification Descriptors (CNS 03h, 5.17.2.3). A descriptor consists of a type byte, a
// length byte, 2 reserved bytes and the identifier. A length of 0 ends the list.
enum class IdentifierType : std::uint8_t { eui64 = 1, nguid = 2, uuid = 3, csi = 4 };
inline constexpr std::size_t kDescriptorHeaderBytes = 4;

// A parsed Namespace Identification Descriptor list. Absent descriptors are nullopt.
struct NamespaceIdentifiers {
  std::optional<std::uint8_t> csi;
  std::optional<Uuid> uuid;
  std::optional<std::array<std::uint8_t, 16>> nguid;
};

// Stops at the first zero-length or truncated descriptor.
[[nodiscard]] inline NamespaceIdentifiers parse_descriptors(std::span<const std::byte> list) noexcept {
  NamespaceIdentifiers found;
  while (list.size() >= kDescriptorHeaderBytes) {
    const auto type = static_cast<IdentifierType>(list[0]);
    const auto length = std::to_integer<std::size_t>(list[1]);
    list = list.subspan(kDescriptorHeaderBytes);
    if (length == 0 || length > list.size()) break;
    if (type == IdentifierType::csi) found.csi = std::to_integer<std::uint8_t>(list[0]);
    if (type == IdentifierType::uuid && length == sizeof(Uuid)) {
      found.uuid.emplace();
      std::memcpy(found.uuid->data(), list.data(), length);
    }
    if (type == IdentifierType::nguid && length == 16) {
      found.nguid.emplace();
      std::memcpy(found.nguid->data(), list.data(), length);
    }
    list = list.subspan(length);
  }
  return found;
}

}  // namespace akv::nvme
