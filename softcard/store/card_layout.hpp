// Divides a card's drives into segments, and decides from the drives' labels whether the stored values can be
// kept. Performs no I/O.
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

// A drive that the card's supervisor has opened for the card, or has failed to find. The card uses the path
// of such a drive only in messages.
struct SuppliedDrive {
  int descriptor{-1};     // inherited, or -1 if the supervisor did not find the drive
  std::uint64_t id{0};    // drive ID to write to the label
  std::string absence{};  // the reason why there is no descriptor
};

// Limits on the writer's lead over the drives' syncs.
struct SyncLimits {
  std::uint32_t unsynced_segments{2};  // segments that a power cut may tear, including the active segment
  std::uint32_t spare_segments{1};     // segments that a full card erases in advance
};

// A range of bytes in a segment.
struct Extent {
  std::uint64_t begin{0};
  std::uint64_t end{0};
};

struct Loss;

struct CardFileSpec {
  std::vector<std::filesystem::path> paths;  // 1 to kMaxDrives files or block devices, in any order
  std::string serial;
  std::uint64_t capacity{0};         // bytes of each drive
  std::uint32_t max_value_bytes{0};  // reduced if the segments are too small for it
  std::uint64_t max_keys{0};         // 0 selects default_max_keys()
  bool direct{false};                // use O_DIRECT
  FaultInjector* faults{nullptr};    // optional, for file_read and file_write faults
  // Segment size of a new card, for tests; 0 derives the size from the capacity.
  std::uint64_t segment_bytes{0};
  std::optional<SyncLimits> sync_limits{};  // for tests; replaces the result of plan_sync_limits()
  std::map<std::filesystem::path, SuppliedDrive> supplied{};
  std::chrono::seconds drive_wait{0};  // time to wait for an unavailable drive before the card starts empty
  bool reuse_drives{false};            // allows formatting a drive that belongs to another, stopped card
  // The card keeps only values that it stored with the same epoch. A new epoch thus empties the card exactly
  // once, whenever its drives are available.
  std::uint64_t epoch{0};
  // A number that rises with each clear of a namespace. A label with a higher number shows that the record of
  // a clear was lost, so the card starts empty. Without a value, the label's number is ignored.
  std::optional<std::uint64_t> watermark{};
  // No value stays on the drives for longer; 0 turns the limit off. A card that last ran without a limit
  // starts empty.
  std::chrono::seconds max_age{0};
  MaxAge::ReadClocks read_clocks{read_host_clocks};  // for tests
  // Called repeatedly with the unavailable drives while the card waits for them, and with an empty list when
  // the wait is over. The callback may throw to abort the wait.
  std::function<void(const std::vector<DriveProblem>&)> on_waiting{};
  // The format numbers of drives whose values the user has given up. The card starts empty on such drives.
  std::vector<std::uint64_t> discarded_formats{};
  // The paths with which the card last served, or none if they are unknown.
  std::vector<std::string> previous_paths{};
  // Called with the results of find_losses(), if any, before the card changes a drive. The callback may throw
  // to keep the values.
  std::function<void(const std::vector<Loss>&)> before_discard{};
};

// The drives that were formatted together.
struct Membership {
  std::size_t drives{0};  // number of drives formatted; 0 if no drive has an intact label
  // Indexes of the available drives, ordered by their position in the card.
  std::vector<std::size_t> members{};
  // The members' label. An interrupted resize leaves different labels, of which this has the lowest capacity
  // and maximum value size.
  Superblock label{};

  // Returns true if every drive of the set is available.
  [[nodiscard]] bool is_whole() const noexcept { return drives > 0 && members.size() == drives; }
};

// Returns true if an untrusted label has the current format version, a valid CRC, and no field that would
// cause a huge allocation or out-of-range I/O.
[[nodiscard]] bool is_intact(const Superblock& label) noexcept;

// Returns the most recently formatted set of drives. `labels` are the untrusted labels of one card's drives,
// and Membership::members contains indexes into `labels`.
[[nodiscard]] Membership find_newest_set(std::span<const std::optional<Superblock>> labels);

// Returns the layout of a new card, without salt and CRC. Throws std::runtime_error if the capacity is too
// small.
[[nodiscard]] Superblock plan_layout(const CardFileSpec& spec, std::size_t drives);

[[nodiscard]] bool is_discarded(const Superblock& label, const CardFileSpec& spec);

// Returns a clause that says which release wrote a label whose version is not kFileVersion.
[[nodiscard]] std::string describe_other_version(const Superblock& label);

// Returns the capacity per drive to which a card with this intact label can grow and keep its values, or
// nullopt if there is no limit.
[[nodiscard]] std::optional<std::uint64_t> growth_limit(const Superblock& label) noexcept;

// Returns the reason why one of the card's drives must be reformatted to match `spec`, or nullopt if the
// drive can keep its values. `found` is the drive's untrusted label, and `file_bytes` is the drive's size.
[[nodiscard]] std::optional<std::string> reason_to_format(const Superblock& found, std::uint64_t file_bytes,
                                                          const CardFileSpec& spec);

// Returns the layout `found`, grown to the capacity of `spec` without moving any record. The maximum value
// size also grows if the segments are large enough. Requires that reason_to_format() returns nullopt.
[[nodiscard]] Superblock extend_layout(const Superblock& found, const CardFileSpec& spec) noexcept;

// Returns the limits for a card with this layout. `direct` is true if the card uses O_DIRECT.
[[nodiscard]] SyncLimits plan_sync_limits(const Superblock& layout, bool direct) noexcept;

// Returns the default index limit: one key per 16 KiB of capacity, and at least 65,536.
[[nodiscard]] std::uint64_t default_max_keys(std::uint64_t capacity) noexcept;

}  // namespace akv::softcard
