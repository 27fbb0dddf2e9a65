// The kv-spdk driver, which implements only the queue pairs, on libspdk. Timeouts, health tracking, path
// selection and the serial number check are in card/, and are shared with kv-nvme.
#pragma once

#include <cstddef>

#include "card/card_set.hpp"

namespace akv::card::spdk {

// Returns the driver, and initializes SPDK on first use. With `busy_poll`, workers poll continuously even
// while no command is outstanding. Throws std::runtime_error if SPDK cannot start. Defined only in builds
// with SPDK.
[[nodiscard]] Driver make_driver(const NvmeCardConfig& config, std::size_t workers, bool busy_poll);

}  // namespace akv::card::spdk
