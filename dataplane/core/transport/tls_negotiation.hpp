// Decides whether the connections of a controller use TLS.
#pragma once

#include <memory>

#include "transport/queue_pair.hpp"

namespace akv::transport {

// Creates a controller's admin queue with `make`, and sets `config.tls` for that call. The controller's I/O
// queues must then follow the admin queue's uses_tls().
//
// A host with a secret uses TLS over TCP. It starts with plain TCP only if the card is on this host, or if
// the operator has allowed plain TCP or an unverified card. If the card refuses plain TCP, the queue connects
// again with TLS. The reverse never happens.
//
// Throws what `make` throws.
[[nodiscard]] std::shared_ptr<QueuePair> make_admin_queue_pair(const QueuePairFactory& make, Reactor& reactor,
                                                               QueuePairConfig config,
                                                               QueuePairListener& listener);

}  // namespace akv::transport
