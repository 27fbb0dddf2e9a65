// Per-host registry of software cards. Each card has a JSON record, a control socket and a lock file. A card
// counts as running exactly while its lock is held, so PID reuse cannot cause a wrong result.
#pragma once

#include <filesystem>
#include <nlohmann/json_fwd.hpp>
#include <optional>
#include <string>
#include <vector>

#include "base/address.hpp"
#include "base/unique_fd.hpp"
#include "softcard/store/drive_health.hpp"

namespace akv::softcard {

struct CardRecord {
  std::string id;
  std::string serial;
  std::string nqn;
  std::string uuid;
  std::vector<Address> addresses;
  bool running{false};                         // derived from the lock, not stored
  std::optional<std::string> drive_error{};    // path and error of each failed or awaited drive
  std::vector<std::string> failed_drives{};    // the paths in `drive_error`
  std::vector<DriveProblem> drive_warnings{};  // slow, full and unused drives, which do not stop the card
  std::vector<std::string> files{};            // the --file options with which the card last served
  std::optional<std::string> unconfirmed_change{};  // the token of a change that the card has started without

  // Returns false during startup, before the addresses are published.
  [[nodiscard]] bool is_serving() const noexcept { return running && !addresses.empty(); }
};

[[nodiscard]] nlohmann::ordered_json to_json(const CardRecord& record);

struct UnreadableRecord {
  std::string message;
  bool running{false};
};

struct CardList {
  std::vector<CardRecord> cards;  // sorted by id
  std::vector<UnreadableRecord> unreadable;
};

// Returns an empty list if the directory does not exist.
[[nodiscard]] CardList list_cards(const std::filesystem::path& directory);

// Removes the record of a stopped card. Throws std::runtime_error if the card is running.
void forget_card(const std::filesystem::path& directory, const std::string& serial);

// Reserves a card's ID and serial in the state directory for the lifetime of this object.
class CardRegistration {
 public:
  // Creates the directory (0750) if needed, replaces stopped cards with the same ID or serial, and publishes
  // `record`. Throws std::runtime_error if a running card has the same ID or serial.
  CardRegistration(std::filesystem::path directory, const CardRecord& record);

  // Replaces the record atomically.
  void publish(const CardRecord& record) const;
  // Returns the listening control socket (mode 0600). Throws std::system_error.
  [[nodiscard]] UniqueFd listen_control() const;

 private:
  std::filesystem::path directory_;
  std::string serial_;
  UniqueFd lock_;
};

// Connects to a card's control socket. Throws std::runtime_error if the card is not running.
[[nodiscard]] UniqueFd connect_control(const std::filesystem::path& directory, const std::string& id);
[[nodiscard]] bool is_card_running(const std::filesystem::path& directory, const std::string& id);

}  // namespace akv::softcard
