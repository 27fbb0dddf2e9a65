// Translates requests into NVMe KV commands, and responses into results.
#pragma once

#include <cstdint>

#include "card/circuit_breaker.hpp"
#include "card/request_table.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

[[nodiscard]] CommandKind kind_of(IoOp op) noexcept;
// Builds the command for a request. Requires that `tracker.staged` has been set from Staging::stage().
[[nodiscard]] transport::Command command_for(const Tracker& tracker, std::uint32_t nsid,
                                             std::uint64_t age_ms) noexcept;
// `unchecked` is true if the command allowed the card to skip its checksum.
[[nodiscard]] IoResult to_result(const Tracker& tracker, const transport::Response& response,
                                 bool unchecked) noexcept;

}  // namespace akv::card
