// The `serve` command: wires together the store, target and control socket.
#pragma once

#include <filesystem>
#include <optional>
#include <vector>

#include "base/address.hpp"
#include "softcard/target/config.hpp"

namespace akv::softcard {

struct ServeOptions {
  CardConfig card;
  std::vector<Address> listen;  // at least one
  std::filesystem::path state_dir;
  std::optional<std::uint64_t> memory_limit{};  // bytes
};

// Serves until SIGTERM, SIGINT or the "stop" control command, then syncs the store. Logs "ready" once hosts
// can connect. Exits with EX_TEMPFAIL after dropping a drive, to be started again. Throws std::runtime_error
// if startup fails.
void serve_card(const ServeOptions& options);

// Writes the labels that `serve_card` would, but reads no block and opens no socket. Throws like it.
void format_card(const CardConfig& card);

}  // namespace akv::softcard
