// Conversion between binary UUIDs and their canonical text form.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "nvme/connect.hpp"

namespace akv::nvme {

// Parses the case-insensitive 8-4-4-4-12 form. Returns nullopt for any other text.
[[nodiscard]] std::optional<nvme::Uuid> parse_uuid(std::string_view text) noexcept;
[[nodiscard]] std::string format_uuid(const nvme::Uuid& uuid);

}  // namespace akv::nvme
