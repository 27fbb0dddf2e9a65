// The Unix socket on which a software card passes its drives to a host (nvme/local_io.hpp).
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "base/unique_fd.hpp"
#include "nvme/local_io.hpp"

namespace akv {

// Both functions return a non-blocking SOCK_SEQPACKET socket, or an empty UniqueFd with errno set. The
// address is in the abstract namespace, so it needs no shared directory and disappears when the listening
// process exits.
[[nodiscard]] UniqueFd listen_local(const nvme::Token& name);
[[nodiscard]] UniqueFd connect_local(const nvme::Token& name);

// Sends one message with up to kMaxDrives descriptors. Returns false and sets errno on failure.
[[nodiscard]] bool send_message(int socket, std::span<const std::byte> message,
                                std::span<const UniqueFd> descriptors = {}) noexcept;
// Receives one message, and returns true if it is complete and exactly fills `message`. Appends any received
// descriptors to `descriptors`, even when the result is false.
[[nodiscard]] bool receive_message(int socket, std::span<std::byte> message,
                                   std::vector<UniqueFd>& descriptors);

}  // namespace akv
