// Encodes reply frames into a session's send queue.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "gateway/placement/request.hpp"
#include "gateway/protocol/send_queue.hpp"
#include "gateway/protocol/wire.hpp"

namespace akv::gateway {

// Appends an OK reply and returns its zeroed body. `trailing_bytes` more of the body must be appended next.
std::span<std::byte> append_reply(const wire::Header& request, std::size_t body_bytes, SendQueue& output,
                                  std::size_t trailing_bytes = 0);

// Appends the reply to a finished request.
void append_result(const Request& request, SendQueue& output);

// Appends a reply with a failure status, or an ERROR frame if `opcode` is wire::kErrorOpcode.
void append_refusal(std::uint64_t request_id, std::uint16_t opcode, wire::FrameStatus status,
                    std::span<const std::byte> body, SendQueue& output);

}  // namespace akv::gateway
