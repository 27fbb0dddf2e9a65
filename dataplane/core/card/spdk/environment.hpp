// SPDK's process-wide state: its DPDK environment, keyring and log.
#pragma once

#include <spdk/keyring.h>

#include <chrono>
#include <cstddef>
#include <span>
#include <string>
#include <string_view>

#include "transport/transport_error.hpp"

namespace akv::card::spdk {

// Starts SPDK with enough memory for the queues of `workers`. Later calls do nothing. Throws
// std::runtime_error.
void initialize(std::size_t workers, std::chrono::milliseconds connect_timeout);

// Keeps a DHHC-1 secret or a TLS key in SPDK's keyring until the process exits. Returns null for an empty
// secret. Throws std::runtime_error.
[[nodiscard]] spdk_key* add_key(const std::string& secret);

// Returns the most specific error that SPDK logged on this thread since forget_errors(). SPDK reports the
// reason for a connection failure only in its log. The cause is `fallback` unless the message identifies a
// cause.
[[nodiscard]] transport::TransportError logged_error(transport::DisconnectReason fallback);
void forget_errors() noexcept;

// Sets a NUL-terminated field of an SPDK structure, truncating the text if necessary.
inline void set_text(std::span<char> field, std::string_view text) {
  field[text.copy(field.data(), field.size() - 1)] = '\0';
}

}  // namespace akv::card::spdk
