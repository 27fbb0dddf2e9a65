// Command-line value parsers and validators. All throw std::invalid_argument with the expected format.
#pragma once

#include <cstdint>
#include <filesystem>
#include <string>
#include <string_view>

#include "nvme/uuid.hpp"

namespace akv::softcard {

// Parses a size such as "4096", "512M" or "4G" (powers of 1,024). `option` is used in the error message.
[[nodiscard]] std::uint64_t parse_bytes(std::string_view option, std::string_view text);
// Parses a UUID in the form of 8-4-4-4-12 hexadecimal digits.
[[nodiscard]] nvme::Uuid parse_uuid(std::string_view text);
// Derives a namespace UUID that is stable across restarts.
[[nodiscard]] nvme::Uuid derive_uuid(std::string_view nqn, std::string_view serial);

// IDs and serials must be safe as file names: letters, digits, '.', '_' and '-', with no leading '.'.
void check_card_id(std::string_view id);     // 1 to 32 characters
void check_serial(std::string_view serial);  // 1 to 20 characters (NVMe Base 2.0, 5.17.2.1, SN)
void check_nqn(std::string_view nqn);        // "nqn." and at most 223 bytes

// Returns the number of CPUs that this process may use, at most 32. The result is also limited by the cgroup
// v2 CPU quota, rounded up. `root` is the directory that contains proc/ and sys/.
[[nodiscard]] std::uint16_t default_threads(const std::filesystem::path& root = "/");

}  // namespace akv::softcard
