#include "nvme/rdma.hpp"

#include <algorithm>

#include "base/bytes.hpp"

namespace akv::nvme {
namespace {

// A keyed descriptor has a 24-bit length, followed by the key.
constexpr std::size_t kKeyOffset = 11;

void append(KeyedSgl& sgl, const SglDescriptor& descriptor) noexcept {
  const KeyedBlock block{.address = descriptor.address,
                         .length = descriptor.length & kMaxKeyedBytes,
                         .key = load_le<std::uint32_t>(wire_bytes(descriptor).data() + kKeyOffset)};
  if (block.length == 0) return;
  sgl.blocks[sgl.count++] = block;
  sgl.bytes += block.length;
}

}  // namespace

std::variant<RdmaRequest, RdmaStatus> parse_rdma_request(std::span<const std::byte> private_data,
                                                         std::uint16_t max_entries) noexcept {
  // InfiniBand and RoCE pad the private data.
  if (private_data.size() < sizeof(RdmaRequest)) return RdmaStatus::invalid_length;
  const auto request = read_wire<RdmaRequest>(private_data);
  if (request.recfmt != 0) return RdmaStatus::invalid_recfmt;
  if (request.hsqsize == 0 || request.hsqsize >= max_entries) return RdmaStatus::invalid_hsqsize;
  if (request.hrqsize < request.hsqsize) return RdmaStatus::invalid_hrqsize;
  return request;
}

std::string_view describe_rdma_reject(std::span<const std::byte> private_data) noexcept {
  constexpr std::array kNames{"no reason given", "invalid private data length",
                              "invalid RECFMT",  "invalid QID",
                              "invalid HSQSIZE", "invalid HRQSIZE",
                              "no resources",    "invalid IRD",
                              "invalid ORD",     "invalid CNTLID"};
  if (private_data.size() < sizeof(RdmaReject)) return kNames[0];
  const auto status = static_cast<std::size_t>(read_wire<RdmaReject>(private_data).status);
  return status < kNames.size() ? kNames[status] : "unknown status";
}

SglDescriptor keyed_sgl(const KeyedBlock& block, std::uint8_t identifier) noexcept {
  std::array<std::byte, sizeof(SglDescriptor)> bytes{};
  write_wire(bytes,
             SglDescriptor{.address = block.address, .length = block.length, .identifier = identifier});
  store_le(bytes.data() + kKeyOffset, block.key);
  return read_wire<SglDescriptor>(bytes);
}

std::variant<KeyedSgl, Status> parse_keyed_sgl(const SglDescriptor& descriptor,
                                               std::span<const std::byte> capsule_data,
                                               std::uint8_t max_blocks) noexcept {
  KeyedSgl sgl;
  if (descriptor.identifier == kSglKeyed || descriptor.identifier == kSglKeyedInvalidate) {
    append(sgl, descriptor);
    sgl.invalidate = sgl.count == 1 && descriptor.identifier == kSglKeyedInvalidate;
    return sgl;
  }
  if (descriptor.identifier != kSglLastSegment) return kSglTypeInvalid;
  if (descriptor.address > capsule_data.size()) return kSglOffsetInvalid;
  const auto list = capsule_data.subspan(descriptor.address);
  if (descriptor.length == 0 || descriptor.length % sizeof(SglDescriptor) != 0 ||
      descriptor.length > list.size())
    return kSglSegmentInvalid;
  if (descriptor.length / sizeof(SglDescriptor) > std::min(max_blocks, KeyedSgl::kMaxBlocks))
    return kSglCountInvalid;
  for (std::size_t offset = 0; offset < descriptor.length; offset += sizeof(SglDescriptor)) {
    const auto entry = read_wire<SglDescriptor>(list.subspan(offset));
    if (entry.identifier != kSglKeyed) return kSglTypeInvalid;
    append(sgl, entry);
  }
  return sgl;
}

}  // namespace akv::nvme
