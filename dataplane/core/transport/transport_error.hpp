// Transport errors and disconnect reasons.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "nvme/pdu.hpp"

namespace akv::transport {

enum class DisconnectReason : std::uint8_t {
  requested,          // close() was called
  unreachable,        // TCP connect failed or the network path was lost
  handshake_timeout,  // TCP connected but no ICResp arrived
  reset,              // TCP reset from the target
  closed,             // EOF from the target
  wrong_id,           // a PDU refers to an unknown command ID
  wrong_length,       // invalid PDU or data length
  wrong_digest,
  protocol,          // any other protocol violation
  terminated,        // the target sent C2HTermReq
  refused,           // the target rejected the connection
  connection_limit,  // the target rejected the connection with Controller Busy
  auth_failed,       // DH-HMAC-CHAP failed, or the target has another key for TLS
  tls_required,      // a software card refused plain TCP
  tls_failed,        // the target has no TLS, or a TLS record was invalid
  local,             // a system call failed on this host
};

// An error that closes the connection.
struct TransportError {
  std::string reason;
  std::optional<nvme::FatalError> fatal{};  // if set, sent to the target in H2CTermReq
  DisconnectReason cause{DisconnectReason::protocol};
};

// Maps a socket errno to a disconnect reason.
[[nodiscard]] DisconnectReason classify_error(int error) noexcept;
// Describes a failed system call.
[[nodiscard]] TransportError error_from_errno(const std::string& operation, int error);

}  // namespace akv::transport
