// Adds in-band authentication (NVMe Base 2.0, 8.13) to a queue pair of any transport.
#pragma once

#include <functional>
#include <memory>

#include "transport/queue_pair.hpp"

namespace akv::transport {

using TransportFactory = std::function<std::shared_ptr<QueuePair>(QueuePairListener&)>;

// Returns a queue pair that withholds the completion of Connect until DH-HMAC-CHAP has succeeded, so the
// caller's deadline for Connect also covers authentication. If authentication fails, the queue pair closes
// with DisconnectReason::auth_failed. Throws std::invalid_argument if a secret in `config` is malformed.
[[nodiscard]] std::shared_ptr<QueuePair> make_authenticating_queue_pair(
    const QueuePairConfig& config, QueuePairListener& listener, const TransportFactory& make_transport);

}  // namespace akv::transport
