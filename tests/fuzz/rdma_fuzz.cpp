// Fuzzes the parsers for NVMe/RDMA private data and keyed SGLs.
#include "input.hpp"
#include "nvme/rdma.hpp"

namespace akv::fuzz {
namespace {

void parse_private_data(std::span<const std::byte> bytes) {
  constexpr std::uint16_t max_entries = 1024;
  check(!nvme::describe_rdma_reject(bytes).empty(), "every rejection has a description");
  const auto parsed = nvme::parse_rdma_request(bytes, max_entries);
  if (const auto* const request = std::get_if<nvme::RdmaRequest>(&parsed))
    check(request->hsqsize > 0 && request->hsqsize < max_entries, "the queue size is bounded");
}

void parse_sgl(Input input) {
  const auto max_blocks = std::max<std::uint8_t>(input.number<std::uint8_t>(), 1);
  std::array<std::byte, sizeof(nvme::SglDescriptor)> raw{};
  std::ranges::copy(input.bytes(raw.size()), raw.begin());
  const auto parsed =
      nvme::parse_keyed_sgl(nvme::read_wire<nvme::SglDescriptor>(raw), input.rest(), max_blocks);
  const auto* const sgl = std::get_if<nvme::KeyedSgl>(&parsed);
  if (sgl == nullptr) return;
  check(sgl->count <= max_blocks, "MSDBD is respected");
  check(!sgl->invalidate || sgl->count == 1, "only a single key is invalidated");
  std::uint64_t total = 0;
  for (const auto& block : sgl->view()) {
    check(block.length > 0 && block.length <= nvme::kMaxKeyedBytes, "a length has 24 bits and is not 0");
    const auto again =
        std::get<nvme::KeyedSgl>(nvme::parse_keyed_sgl(nvme::keyed_sgl(block), {}, 1)).blocks[0];
    check(again.address == block.address && again.length == block.length && again.key == block.key,
          "a block survives encoding");
    total += block.length;
  }
  check(total == sgl->bytes, "lengths add up");
}

}  // namespace
}  // namespace akv::fuzz

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  akv::fuzz::Input input(data, size);
  akv::fuzz::parse_sgl(input);
  akv::fuzz::parse_private_data(input.rest());
  return 0;
}
