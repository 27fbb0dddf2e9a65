// The host's libibverbs and librdmacm. They are loaded on first use, because they must match the host's
// drivers, and a host that uses only TCP need not have them.
#pragma once

namespace akv::verbs {

// Loads both libraries, as the first RDMA call would. Thread-safe. Throws std::system_error with ELIBACC if
// one is missing; a later call tries again.
void load_libraries();

}  // namespace akv::verbs
