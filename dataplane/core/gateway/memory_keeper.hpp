// A process that frees the gateway's memory after the gateway has exited.
#pragma once

namespace akv::gateway {

// Linux frees an exiting process's pages before it closes the sockets, which takes minutes for a tier of a
// terabyte. It frees nothing while another process shares the address space, so this function starts such a
// process, the keeper. The gateway's exit then takes no time, whatever its cause. If the keeper is killed
// together with the gateway, the one that exits last frees the pages.
//
// A mapping keeps its file open, so the gateway's io_uring and RDMA queues now outlive the gateway. The
// keeper first unmaps them, and holds `fence` (see arena::Fence) until then.
//
// Call it once, while no other thread opens descriptors. controlplane/base/memory_keeper.py finds the process
// by its name. Throws std::system_error.
void start_memory_keeper(int fence);

}  // namespace akv::gateway
