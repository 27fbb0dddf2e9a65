// NVMe/TCP PDU layouts, encoding and header validation. Section numbers refer to NVMe TCP Transport 1.0.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>

#include "base/crc32c.hpp"
#include "nvme/command.hpp"
#include "nvme/wire.hpp"

namespace akv::nvme {

enum class PduType : std::uint8_t {
  ic_req = 0x00,
  ic_resp = 0x01,
  h2c_term_req = 0x02,
  c2h_term_req = 0x03,
  capsule_cmd = 0x04,
  capsule_resp = 0x05,
  h2c_data = 0x06,
  c2h_data = 0x07,
  r2t = 0x09,
};

// Flags of the common header.
inline constexpr std::uint8_t kPduHdgst = 0x01;        // a header digest follows the header
inline constexpr std::uint8_t kPduDdgst = 0x02;        // a data digest follows the data
inline constexpr std::uint8_t kPduLast = 0x04;         // H2CData, C2HData: last PDU of the transfer
inline constexpr std::uint8_t kPduDataSuccess = 0x08;  // C2HData: implies a successful completion

inline constexpr std::size_t kDigestBytes = 4;
inline constexpr std::size_t kIcPduBytes = 128;
inline constexpr std::size_t kTermDataMax = 128;  // maximum offending-header bytes in a TermReq
inline constexpr std::uint8_t kPdaMax = 31;       // HPDA and CPDA: 0's based count of dwords
inline constexpr std::uint32_t kMinMaxH2cData = 4096;

// 3.6.1 common header.
struct CommonHeader {
  std::uint8_t type{0};
  std::uint8_t flags{0};
  std::uint8_t hlen{0};
  std::uint8_t pdo{0};  // data offset from the PDU's first byte; 0 without data
  std::uint32_t plen{0};
};
static_assert(sizeof(CommonHeader) == 8);

// DGST of ICReq and ICResp.
inline constexpr std::uint8_t kDigestHeader = 0x01;
inline constexpr std::uint8_t kDigestData = 0x02;

// Initialize Connection Request (3.6.2.2).
struct IcReq {
  CommonHeader common{.type = 0x00, .flags = 0, .hlen = kIcPduBytes, .pdo = 0, .plen = kIcPduBytes};
  std::uint16_t pfv{0};
  std::uint8_t hpda{0};
  std::uint8_t dgst{0};
  std::uint32_t maxr2t{0};  // R2Ts outstanding for one command, 0's based
  std::uint8_t reserved[112]{};
};
static_assert(sizeof(IcReq) == kIcPduBytes);

// Initialize Connection Response (3.6.2.3).
struct IcResp {
  CommonHeader common{.type = 0x01, .flags = 0, .hlen = kIcPduBytes, .pdo = 0, .plen = kIcPduBytes};
  std::uint16_t pfv{0};
  std::uint8_t cpda{0};
  std::uint8_t dgst{0};
  std::uint32_t maxh2cdata{0};  // data limit per H2CData PDU; a multiple of 4, at least 4,096
  std::uint8_t reserved[112]{};
};
static_assert(sizeof(IcResp) == kIcPduBytes);

// Fatal Error Status (FES) of H2CTermReq and C2HTermReq (3.6.2.4, 3.6.2.5).
enum class FatalStatus : std::uint16_t {
  invalid_header_field = 0x01,  // FEI: offset of the field
  sequence_error = 0x02,
  header_digest = 0x03,  // FEI: the digest received
  data_out_of_range = 0x04,
  data_limit_exceeded = 0x05,    // H2CTermReq: R2T limit exceeded
  unsupported_parameter = 0x06,  // FEI: offset of the parameter
};
[[nodiscard]] std::string_view to_string(FatalStatus status) noexcept;

struct TermReq {
  CommonHeader common{.type = 0x03, .flags = 0, .hlen = 24, .pdo = 0, .plen = 24};
  std::uint16_t fes{0};
  std::uint16_t fei_low{0};
  std::uint16_t fei_high{0};
  std::uint8_t reserved[10]{};

  [[nodiscard]] constexpr std::uint32_t fei() const noexcept {
    return fei_low | (static_cast<std::uint32_t>(fei_high) << 16U);
  }
};
static_assert(sizeof(TermReq) == 24 && offsetof(TermReq, fei_low) == 10);

// Command capsule (3.6.2.6).
struct CapsuleCmd {
  CommonHeader common{.type = 0x04, .flags = 0, .hlen = 72, .pdo = 0, .plen = 72};
  Sqe sqe{};
};
static_assert(sizeof(CapsuleCmd) == 72);

// Response capsule (3.6.2.7).
struct CapsuleResp {
  CommonHeader common{.type = 0x05, .flags = 0, .hlen = 24, .pdo = 0, .plen = 24};
  Cqe cqe{};
};
static_assert(sizeof(CapsuleResp) == 24);

// Header of H2CData (3.6.2.8) and C2HData (3.6.2.9). `ttag` is the R2T's transfer tag in H2CData, and is
// reserved in C2HData.
struct DataPdu {
  CommonHeader common{.type = 0x06, .flags = 0, .hlen = 24, .pdo = 0, .plen = 24};
  std::uint16_t cccid{0};
  std::uint16_t ttag{0};
  std::uint32_t datao{0};
  std::uint32_t datal{0};
  std::uint8_t reserved[4]{};
};
static_assert(sizeof(DataPdu) == 24 && offsetof(DataPdu, datao) == 12);

// Ready to Transfer (3.6.2.10).
struct R2t {
  CommonHeader common{.type = 0x09, .flags = 0, .hlen = 24, .pdo = 0, .plen = 24};
  std::uint16_t cccid{0};
  std::uint16_t ttag{0};
  std::uint32_t r2to{0};
  std::uint32_t r2tl{0};
  std::uint8_t reserved[4]{};
};
static_assert(sizeof(R2t) == 24);

// Negotiated framing for one direction. `pda` is CPDA for host-to-controller PDUs and HPDA otherwise.
struct Framing {
  bool hdgst{false};    // PDUs carry a header digest
  bool ddgst{false};    // PDUs with data carry a data digest
  std::uint8_t pda{0};  // the receiver's HPDA or CPDA: data alignment in dwords, 0's based

  // Returns the data alignment in bytes.
  [[nodiscard]] constexpr std::uint32_t alignment() const noexcept { return (pda + 1U) * 4U; }
};

enum class Role : std::uint8_t { controller, host };

// Receiver limits. A PDU that exceeds them is rejected before its data is read.
struct ReceiveRules {
  Role role{Role::controller};
  Framing framing{};
  std::uint32_t max_capsule_data{0};  // CapsuleCmd: bytes of in-capsule data
  std::uint32_t max_data{0};          // H2CData (MAXH2CDATA) or C2HData
};

struct FatalError {
  FatalStatus status{FatalStatus::invalid_header_field};
  std::uint32_t info{0};

  friend bool operator==(const FatalError&, const FatalError&) = default;
};

// A validated PDU header.
struct PduHeader {
  PduType type{PduType::ic_req};
  std::uint8_t flags{0};
  std::uint8_t hlen{0};
  std::uint32_t prefix{0};  // bytes before the data: header, its digest and padding
  std::uint32_t data{0};    // bytes of data
  std::uint32_t plen{0};
  bool has_ddgst{false};

  [[nodiscard]] constexpr bool flag(std::uint8_t bit) const noexcept { return (flags & bit) != 0; }
};

struct ParseResult {
  enum class Kind : std::uint8_t { need_more, header, error };
  Kind kind{Kind::need_more};
  std::size_t need{0};  // for need_more: total bytes of this PDU required to continue
  PduHeader header{};
  FatalError error{};
};

// Validates the PDU header at the start of `bytes`, including its digest. Returns need_more until everything
// before the data is available, which is at most 255 bytes.
[[nodiscard]] ParseResult parse_pdu(std::span<const std::byte> bytes, const ReceiveRules& rules);

// Sets FLAGS, PDO and PLEN for `data` bytes of payload. Returns the length of header, digest and padding.
[[nodiscard]] std::uint32_t frame_pdu(CommonHeader& header, std::uint32_t data,
                                      const Framing& framing) noexcept;

// Writes header, digest and padding to `to`. Returns their length, at most 255 bytes.
template <WireStruct T>
[[nodiscard]] std::size_t encode_pdu(std::span<std::byte> to, T pdu, std::uint32_t data,
                                     const Framing& framing);

[[nodiscard]] std::uint32_t header_digest(std::span<const std::byte> header) noexcept;
// Appends the digest, if `hdgst` is set, to the `hlen` header bytes in `to`, and pads with zeros to a total
// of `prefix` bytes. Returns `prefix`.
[[nodiscard]] std::size_t finish_header(std::span<std::byte> to, std::size_t hlen, std::uint32_t prefix,
                                        bool hdgst) noexcept;

template <WireStruct T>
std::size_t encode_pdu(std::span<std::byte> to, T pdu, std::uint32_t data, const Framing& framing) {
  const auto prefix = frame_pdu(pdu.common, data, framing);
  write_wire(to, pdu);
  return finish_header(to, sizeof(T), prefix, (pdu.common.flags & kPduHdgst) != 0);
}

// Returns the data digest as SPDK 26.09 computes it, over data that is zero-padded to a multiple of 4 bytes.
// Linux and akv do not pad. `crc` covers the `bytes` of unpadded data.
[[nodiscard]] inline std::uint32_t padded_data_digest(Crc32c crc, std::size_t bytes) noexcept {
  constexpr std::array<std::byte, 3> kZeros{};
  crc.update(std::span(kZeros).first((4 - bytes % 4) % 4));
  return crc.value();
}

enum class DataDigest : std::uint8_t { wrong, plain, padded };

// Checks a received data digest (3.3.1.1) against the plain CRC and against padded_data_digest(). `crc`
// covers the `bytes` of PDU data.
[[nodiscard]] inline DataDigest verify_data_digest(std::uint32_t received, const Crc32c& crc,
                                                   std::size_t bytes) noexcept {
  if (received == crc.value()) return DataDigest::plain;
  return received == padded_data_digest(crc, bytes) ? DataDigest::padded : DataDigest::wrong;
}

}  // namespace akv::nvme
