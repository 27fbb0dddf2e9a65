// Adds in-band authentication (NVMe Base 2.0, 8.13) to a queue pair of any transport.
#pragma once

#include <functional>
#include <memory>

#include "transport/queue_pair.hpp"

namespace akv::transport {

using TransportFactory = std::function<std::shared_ptr<QueuePair>(QueuePairListener&)>;

// The result holds back the completion of Connect until DH-HMAC-CHAP has succeeded, and otherwise closes with
// DisconnectReason::auth_failed. The caller's deadline for Connect therefore covers authentication.
// Throws std::invalid_argument if a secret of `config` is malformed.
[[nodiscard]] std::shared_ptr<QueuePair> make_authenticating_queue_pair(
    const QueuePairConfig& config, QueuePairListener& listener, const TransportFactory& make_transport);

}  // namespace akv::transport
