// Decodes and validates request bodies. Every function throws wire::BadBody on malformed input.
#pragma once

#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

#include "gateway/protocol/frame_reader.hpp"
#include "gateway/protocol/limits.hpp"
#include "gateway/protocol/wire.hpp"
#include "kv/keys.hpp"

namespace akv::gateway {

// Body of a PUT or GET.
struct TransferBody {
  std::vector<wire::TransferEntry> entries;
  std::vector<kv::EngineKey> prefix;
  bool is_inline{false};
  std::uint64_t total_bytes{0};  // sum of the entries' lengths
  std::size_t values_offset{0};  // start of an inline PUT's values in the body
};

// Removes the flag wire::kTenant and the tenant's name from a frame, and returns the tenant's full name.
// Returns an empty string if the frame has no such flag, or an opcode to which the flag does not apply.
[[nodiscard]] std::string take_tenant(Frame& frame, std::string_view namespace_name, std::uint16_t version);
// Decodes a PUT or GET. Unless `regions_granted` is true, each buffer must be inline or in the arena.
[[nodiscard]] TransferBody decode_transfers(const Frame& frame, const Limits& limits, bool regions_granted);
// Decodes an EXISTS, DELETE or ANCHOR. Returns the entries' keys, followed by the keys of the prefix.
[[nodiscard]] std::vector<kv::EngineKey> decode_keys(const Frame& frame);
[[nodiscard]] wire::RegisterBody decode_register(const Frame& frame);
[[nodiscard]] wire::ReportBody decode_report(const Frame& frame);

}  // namespace akv::gateway
