// Divides a card file into segments, and decides whether an existing file can keep its values. Free of I/O.
#pragma once

#include <cstdint>
#include <filesystem>
#include <optional>
#include <string>

#include "softcard/common/faults.hpp"
#include "softcard/store/file_format.hpp"

namespace akv::softcard {

struct CardFileSpec {
  std::filesystem::path path;
  std::string serial;
  std::uint64_t capacity{0};         // bytes
  std::uint32_t max_value_bytes{0};  // reduced if the segments are too small for it
  std::uint64_t max_keys{0};         // 0 selects default_max_keys()
  bool direct{false};                // use O_DIRECT
  FaultInjector* faults{nullptr};    // optional, for file_read and file_write faults
  std::uint64_t segment_bytes{0};    // of a new file, for tests; 0 derives it from the capacity
};

// Returns the layout of a new file, without salt and CRC. Throws std::runtime_error if the capacity is too
// small.
[[nodiscard]] Superblock plan_layout(const CardFileSpec& spec);

// Returns why the card's own file of `file_bytes` must be formatted again to serve `spec`, or nullopt if it
// can keep its values. `found` is untrusted.
[[nodiscard]] std::optional<std::string> reason_to_format(const Superblock& found, std::uint64_t file_bytes,
                                                          const CardFileSpec& spec);

// Returns the layout for `spec` that leaves every record in place. Requires that there is no reason to
// format.
[[nodiscard]] Superblock extend_layout(const Superblock& found, const CardFileSpec& spec) noexcept;

// Returns the default index limit: one key per 16 KiB of capacity, and at least 65,536.
[[nodiscard]] std::uint64_t default_max_keys(std::uint64_t capacity) noexcept;

}  // namespace akv::softcard
