// NVMe/RDMA (NVMe RDMA Transport 1.0): one reliable connection is one queue pair.
//
// The target moves all data itself, through keyed SGLs. Each key covers exactly one buffer of one command, in
// one direction, and is revoked before that command's response is reported.
#pragma once

#include <memory>

#include "transport/queue_pair.hpp"

namespace akv::transport {

[[nodiscard]] std::shared_ptr<QueuePair> make_rdma_queue_pair(Reactor& reactor, const QueuePairConfig& config,
                                                              QueuePairListener& listener);

}  // namespace akv::transport
