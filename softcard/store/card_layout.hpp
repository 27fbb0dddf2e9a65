// Divides a card's drives into segments, and decides from their labels whether they can keep their values.
// Free of I/O.
#pragma once

#include <chrono>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "softcard/common/faults.hpp"
#include "softcard/store/drive_health.hpp"
#include "softcard/store/file_format.hpp"

namespace akv::softcard {

// The result of a supervisor's search for one drive. The drive's path then only names the drive in messages.
struct SuppliedDrive {
  int descriptor{-1};     // inherited, or -1 if the supervisor did not find the drive
  std::uint64_t id{0};    // for the drive's label
  std::string absence{};  // the reason why there is no descriptor
};

struct CardFileSpec {
  std::vector<std::filesystem::path> paths;  // 1 to kMaxDrives files or block devices, in any order
  std::string serial;
  std::uint64_t capacity{0};         // bytes of each drive
  std::uint32_t max_value_bytes{0};  // reduced if the segments are too small for it
  std::uint64_t max_keys{0};         // 0 selects default_max_keys()
  bool direct{false};                // use O_DIRECT
  FaultInjector* faults{nullptr};    // optional, for file_read and file_write faults
  std::uint64_t segment_bytes{0};    // of a new file, for tests; 0 derives it from the capacity
  std::map<std::filesystem::path, SuppliedDrive> supplied{};
  std::chrono::seconds drive_wait{0};  // for an unavailable drive, before the card starts empty
  bool reuse_drives{false};            // the drive of another, stopped card counts as blank
  // Called repeatedly during a wait, and with no drive at its end. It may throw to abandon the wait.
  std::function<void(const std::vector<DriveProblem>&)> on_waiting{};
};

// The drives that were formatted together.
struct Membership {
  std::size_t drives{0};               // at that time; 0 if no drive has an intact label
  std::vector<std::size_t> members{};  // indexes of those that are at hand, by position
  Superblock label{};  // with the smallest limits among them, in case a resize was interrupted

  [[nodiscard]] bool is_whole() const noexcept { return drives > 0 && members.size() == drives; }
};

// Returns true if an untrusted label is of this version, has a valid CRC, and causes no huge allocation or
// out-of-range I/O.
[[nodiscard]] bool is_intact(const Superblock& label) noexcept;

// Returns the drives of the latest format among one card's untrusted labels.
[[nodiscard]] Membership find_newest_set(std::span<const std::optional<Superblock>> labels);

// Returns the layout of a new card, without salt and CRC. Throws std::runtime_error if the capacity is too
// small.
[[nodiscard]] Superblock plan_layout(const CardFileSpec& spec, std::size_t drives);

// Returns why the card's own drive of `file_bytes` must be formatted again to serve `spec`, or nullopt if it
// can keep its values. `found` is untrusted.
[[nodiscard]] std::optional<std::string> reason_to_format(const Superblock& found, std::uint64_t file_bytes,
                                                          const CardFileSpec& spec);

// Returns the layout for `spec` that leaves every record in place. Requires that there is no reason to
// format.
[[nodiscard]] Superblock extend_layout(const Superblock& found, const CardFileSpec& spec) noexcept;

// Returns the default index limit: one key per 16 KiB of capacity, and at least 65,536.
[[nodiscard]] std::uint64_t default_max_keys(std::uint64_t capacity) noexcept;

}  // namespace akv::softcard
