// The Unix socket on which a software card passes its drives to a host, and the host passes its clients'
// memory to the card (nvme/local_io.hpp).
#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <vector>

#include "base/unique_fd.hpp"
#include "drive/stripes.hpp"
#include "nvme/local_io.hpp"

namespace akv {

// Both functions return a non-blocking SOCK_SEQPACKET socket, or an empty UniqueFd with errno set. The
// address is in the abstract namespace, so it needs no shared directory and disappears when the listening
// process exits.
[[nodiscard]] UniqueFd listen_local(const nvme::Token& name);
[[nodiscard]] UniqueFd connect_local(const nvme::Token& name);

// Sends one message with up to kMaxDrives descriptors. Returns false and sets errno on failure.
[[nodiscard]] bool send_message(int socket, std::span<const std::byte> message,
                                std::span<const int> descriptors = {}) noexcept;

struct ReceivedMessage {
  std::size_t bytes{0};  // the size that was sent, which may exceed the buffer; 0 if the peer has closed
  std::vector<UniqueFd> descriptors{};
  bool lost_descriptors{false};  // the message had more descriptors than were received
};

// Receives one message into `buffer`, with up to `max_descriptors` (at most kMaxDrives) descriptors. Returns
// nullopt and sets errno on failure.
[[nodiscard]] std::optional<ReceivedMessage> receive_message(int socket, std::span<std::byte> buffer,
                                                             std::size_t max_descriptors);

}  // namespace akv
