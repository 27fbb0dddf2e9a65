// Fabrics commands (NVMe Base 2.0, 6): Connect, Property Get and Property Set.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

#include "nvme/command.hpp"
#include "nvme/registers.hpp"

namespace akv::nvme {

using Uuid = std::array<std::uint8_t, 16>;

inline constexpr std::size_t kNqnMaxBytes = 223;  // Base 2.0, 4.5
inline constexpr std::uint16_t kDynamicController = 0xFFFF;

// Data of Connect (6.3, "Connect Command - Data").
struct ConnectData {
  Uuid hostid{};
  std::uint16_t cntlid{kDynamicController};
  std::uint8_t reserved1[238]{};
  char subnqn[256]{};
  char hostnqn[256]{};
  std::uint8_t reserved2[256]{};
};
static_assert(sizeof(ConnectData) == 1024);
static_assert(offsetof(ConnectData, cntlid) == 16 && offsetof(ConnectData, subnqn) == 256);
static_assert(offsetof(ConnectData, hostnqn) == 512);

// This bit of the Connect attributes (CATTR) requests that submission queue flow control be disabled. The
// controller accepts by returning kSqhdDisabled as the SQ head pointer of the completion.
inline constexpr std::uint8_t kConnectDisableSqFlow = 0x04;
inline constexpr std::uint16_t kSqhdDisabled = 0xFFFF;

struct ConnectCommand {
  std::uint16_t recfmt{0};
  std::uint16_t qid{0};
  std::uint16_t sqsize{0};  // 0's based
  std::uint8_t cattr{0};
  std::uint32_t kato_ms{0};
};

// Builds a Connect command with 1,024 bytes of in-capsule data.
[[nodiscard]] Sqe make_connect(const ConnectCommand& command);
[[nodiscard]] ConnectCommand parse_connect(const Sqe& sqe);

inline constexpr std::uint32_t kConnectAuthenticationRequired = 1U << 17U;  // ATR in DW0

// DW0 of a successful Connect: controller id and whether authentication is required (ATR or ASCR).
struct ConnectResult {
  std::uint16_t cntlid{0};
  bool authentication{false};
};
[[nodiscard]] ConnectResult parse_connect_result(std::uint32_t dw0);

// Both functions return DW0 for the status "Connect Invalid Parameters". `offset` is the byte offset of the
// invalid field, in the Connect data or in the command respectively.
[[nodiscard]] constexpr std::uint32_t connect_bad_data(std::size_t offset) noexcept {
  return 0x10000U | static_cast<std::uint32_t>(offset);
}
[[nodiscard]] constexpr std::uint32_t connect_bad_command(std::size_t offset) noexcept {
  return static_cast<std::uint32_t>(offset);
}
inline constexpr std::size_t kConnectQidOffset = 42;     // in the SQE
inline constexpr std::size_t kConnectSqsizeOffset = 44;  // in the SQE

// Copies `nqn` into `field` with zero padding. Returns false if it exceeds kNqnMaxBytes.
[[nodiscard]] bool set_nqn(char (&field)[256], std::string_view nqn);
// Returns an empty view if the field is unterminated or exceeds kNqnMaxBytes.
[[nodiscard]] std::string_view get_nqn(const char (&field)[256]);

[[nodiscard]] Sqe make_property_get(Property property);  // 8 bytes for CAP, otherwise 4
[[nodiscard]] Sqe make_property_set(Property property, std::uint64_t value);

struct PropertyCommand {
  std::uint32_t offset{0};
  std::uint64_t value{0};  // Property Set only
  bool eight_bytes{false};
};
[[nodiscard]] PropertyCommand parse_property(const Sqe& sqe);

}  // namespace akv::nvme
