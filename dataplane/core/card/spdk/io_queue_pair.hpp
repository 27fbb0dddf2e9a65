// SPDK I/O queue pairs, polled through one poll group per worker.
#pragma once

#include <spdk/nvme.h>

#include <memory>

#include "base/reactor.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card::spdk {

// Call on the worker's thread. A null `ctrlr` makes start() fail.
[[nodiscard]] std::shared_ptr<transport::QueuePair> make_io_queue_pair(
    Reactor& reactor, std::shared_ptr<spdk_nvme_ctrlr> ctrlr, const transport::QueuePairConfig& config,
    bool busy_poll, transport::QueuePairListener& listener);

}  // namespace akv::card::spdk
