// The Unix socket on which a software card passes its drives to a host (nvme/local_reads.hpp).
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "base/unique_fd.hpp"
#include "nvme/local_reads.hpp"

namespace akv {

// Both return a non-blocking SOCK_SEQPACKET socket, or an empty one with errno set. The name is abstract, so
// that it needs no shared directory and ends with its process.
[[nodiscard]] UniqueFd listen_local(const nvme::Token& name);
[[nodiscard]] UniqueFd connect_local(const nvme::Token& name);

// Sends one message with up to kMaxDrives descriptors. Returns false and sets errno on failure.
[[nodiscard]] bool send_message(int socket, std::span<const std::byte> message,
                                std::span<const UniqueFd> descriptors = {}) noexcept;
// Returns true if a whole message of exactly this size has arrived. Appends its descriptors in any case.
[[nodiscard]] bool receive_message(int socket, std::span<std::byte> message,
                                   std::vector<UniqueFd>& descriptors);

}  // namespace akv
