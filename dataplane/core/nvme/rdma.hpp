// Wire formats of NVMe RDMA Transport 1.0: RDMA_CM private data and keyed SGLs.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>
#include <string_view>
#include <variant>

#include "nvme/command.hpp"

namespace akv::nvme {

struct RdmaRequest {
  std::uint16_t recfmt{0};
  std::uint16_t qid{0};
  std::uint16_t hrqsize{0};  // host receive queue size
  std::uint16_t hsqsize{0};  // host send queue size, 0's based
  std::uint16_t cntlid{0};   // I/O queues only
  std::uint8_t reserved[22]{};
};

struct RdmaAccept {
  std::uint16_t recfmt{0};
  std::uint16_t crqsize{0};  // controller receive queue size
  std::uint8_t reserved[28]{};
};

enum class RdmaStatus : std::uint16_t {
  invalid_length = 1,
  invalid_recfmt,
  invalid_qid,
  invalid_hsqsize,
  invalid_hrqsize,
  no_resources,
  invalid_ird,
  invalid_ord,
  invalid_cntlid,
};

struct RdmaReject {
  std::uint16_t recfmt{0};
  RdmaStatus status{};
};
static_assert(sizeof(RdmaRequest) == 32 && sizeof(RdmaAccept) == 32 && sizeof(RdmaReject) == 4);

// Returns the connection request, or the status to reject it with. `max_entries` is MQES + 1.
[[nodiscard]] std::variant<RdmaRequest, RdmaStatus> parse_rdma_request(
    std::span<const std::byte> private_data, std::uint16_t max_entries) noexcept;
[[nodiscard]] std::string_view describe_rdma_reject(std::span<const std::byte> private_data) noexcept;

// SGL identifiers (Base 2.0, 4.1.2).
inline constexpr std::uint8_t kSglLastSegment = 0x31;  // a list of descriptors in the capsule
inline constexpr std::uint8_t kSglKeyed = 0x40;
inline constexpr std::uint8_t kSglKeyedInvalidate = 0x4F;  // the response should invalidate the key
inline constexpr std::uint32_t kSglsKeyed = 1U << 2U;      // in SGLS of Identify Controller
inline constexpr std::uint32_t kMaxKeyedBytes = (1U << 24U) - 1;

inline constexpr Status kSglSegmentInvalid = 0x00D;
inline constexpr Status kSglCountInvalid = 0x00E;

// Host memory that a Keyed SGL Data Block descriptor refers to.
struct KeyedBlock {
  std::uint64_t address{0};
  std::uint32_t length{0};  // at most kMaxKeyedBytes
  std::uint32_t key{0};
};

[[nodiscard]] SglDescriptor keyed_sgl(const KeyedBlock& block, std::uint8_t identifier = kSglKeyed) noexcept;

// The host memory of one command, without empty blocks.
struct KeyedSgl {
  static constexpr std::uint8_t kMaxBlocks = 4;

  std::array<KeyedBlock, kMaxBlocks> blocks{};
  std::size_t count{0};
  std::uint32_t bytes{0};
  bool invalidate{false};  // the response should invalidate the key; set only if there is one block

  [[nodiscard]] std::span<const KeyedBlock> view() const noexcept { return {blocks.data(), count}; }
};

// Decodes `descriptor`, which must be a keyed descriptor, or refer to a last SGL segment in `capsule_data`
// with at most `max_blocks` keyed descriptors. Otherwise returns the status with which to fail the command.
[[nodiscard]] std::variant<KeyedSgl, Status> parse_keyed_sgl(const SglDescriptor& descriptor,
                                                             std::span<const std::byte> capsule_data,
                                                             std::uint8_t max_blocks) noexcept;

}  // namespace akv::nvme
