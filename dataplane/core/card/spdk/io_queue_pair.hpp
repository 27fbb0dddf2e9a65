// SPDK I/O queue pairs, polled through one poll group per worker.
#pragma once

#include <spdk/nvme.h>

#include <memory>

#include "base/reactor.hpp"
#include "fabric/queue_pair.hpp"

namespace akv::card::spdk {

// Call on the worker's thread. A null `ctrlr` makes start() fail.
[[nodiscard]] std::shared_ptr<fabric::QueuePair> make_io_queue_pair(Reactor& reactor,
                                                                    std::shared_ptr<spdk_nvme_ctrlr> ctrlr,
                                                                    const fabric::QueuePairConfig& config,
                                                                    bool busy_poll,
                                                                    fabric::QueuePairListener& listener);

}  // namespace akv::card::spdk
