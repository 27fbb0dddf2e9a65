// Memory registration for SPDK's RDMA transport.
//
// By default, SPDK pins memory under a global lock that workers also take, ignores failures, and unpins
// everything when the last queue pair of a device closes. These hooks own the registrations instead.
#pragma once

#include "base/dma_memory.hpp"

namespace akv::card::spdk {

// Call once, before the first connection.
void install_rdma_hooks();
// Returns the domain of all devices that SPDK uses. The first call starts registering arenas and regions.
[[nodiscard]] DmaDomain& rdma_domain();

}  // namespace akv::card::spdk
