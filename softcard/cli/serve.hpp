// The `serve` command: wires together the store, target and control socket.
#pragma once

#include <filesystem>
#include <optional>
#include <string>
#include <vector>

#include "base/address.hpp"
#include "softcard/target/config.hpp"

namespace akv::softcard {

struct ServeOptions {
  CardConfig card;
  std::vector<Address> listen;  // at least one
  std::filesystem::path state_dir;
  std::optional<std::uint64_t> memory_limit{};      // bytes
  std::vector<std::string> discard_tokens{};        // see require_confirmation()
  std::vector<std::uint64_t> discarded_formats{};   // see CardFileSpec
  std::optional<std::string> unconfirmed_change{};  // see CardRecord
};

// Serves until SIGTERM, SIGINT or the "stop" control command, then syncs the store. Logs "ready" once hosts
// can connect. After dropping a failed drive, the process exits with EX_TEMPFAIL so that its supervisor
// restarts it. Throws std::runtime_error if startup fails.
//
// If the options would discard values without a confirmation, an unattended card serves its previous layout.
// If that is impossible, the card leaves its drives untouched, and only waits for a stop signal.
void serve_card(const ServeOptions& options);

// Returns the lowest memory limit in bytes under which `serve_card` starts.
[[nodiscard]] std::uint64_t min_card_memory(const CardConfig& card);

}  // namespace akv::softcard
