#include "softcard/store/loss.hpp"

#include <algorithm>

#include "nvme/identify.hpp"

namespace akv::softcard {
namespace {

template <typename Predicate>
Membership newest_set_among(std::span<const FoundDrive> drives, const Predicate& matches) {
  std::vector<std::optional<Superblock>> labels;
  for (const FoundDrive& drive : drives)
    labels.push_back(drive.label && matches(*drive.label) ? drive.label : std::nullopt);
  return find_newest_set(labels);
}

// Returns why the card would format `set`, or nullopt if the card keeps the set or a fault is the cause.
//
// A supervisor checks its own list of drives, so a supervised card that finds other drives than in its last
// run has lost a drive or has got one back.
std::optional<std::string> reason_to_discard(const Membership& set, std::span<const FoundDrive> drives,
                                             const CardFileSpec& spec) {
  const bool is_supervised = !spec.supplied.empty();
  const auto is_own = [&](const Superblock& label) { return nvme::trimmed(label.serial) == spec.serial; };
  if (!is_own(set.label)) {
    if (is_supervised && !set.is_whole()) return std::nullopt;
    return "it belongs to the card " + std::string(nvme::trimmed(set.label.serial));
  }
  const bool was_dropped = newest_set_among(drives, is_own).label.salt != set.label.salt;
  if (was_dropped) return std::nullopt;

  // A blank drive at one of the card's previous paths replaces a failed drive.
  const auto is_new = [&](const FoundDrive& drive) {
    const bool is_former_member = drive.label && is_own(*drive.label);
    return !is_former_member && std::ranges::count(spec.previous_paths, drive.path.string()) == 0;
  };
  const bool may_be_added = set.is_whole() || !spec.previous_paths.empty();
  const bool drive_added = may_be_added && std::ranges::any_of(drives, is_new);
  const bool drive_removed = spec.paths.size() < set.drives;
  if (!is_supervised && (drive_removed || drive_added)) return "the drives of the card change";
  const auto is_truncated = [&](const FoundDrive& drive) { return drive.size < set.label.file_bytes(); };
  if (!set.is_whole() || drives.size() != set.drives || std::ranges::any_of(drives, is_truncated))
    return std::nullopt;
  return reason_to_format(set.label, set.label.file_bytes(), spec);
}

}  // namespace

std::vector<Loss> find_losses(std::span<const FoundDrive> drives, const CardFileSpec& spec) {
  std::vector<Loss> losses;
  for (const FoundDrive& drive : drives) {
    if (!drive.label || is_discarded(*drive.label, spec)) continue;
    const Superblock& label = *drive.label;
    const auto has_salt = [&](const Superblock& other) { return other.salt == label.salt; };
    if (const auto known = std::ranges::find_if(losses, has_salt, &Loss::label); known != losses.end()) {
      if (label.version != kFileVersion) known->drives.push_back(drive.path);
    } else if (label.version != kFileVersion) {
      losses.push_back({describe_other_version(label), label, {drive.path}});
    } else if (is_intact(label)) {
      const Membership set = newest_set_among(drives, has_salt);
      const auto reason = reason_to_discard(set, drives, spec);
      if (!reason) continue;
      Loss& loss = losses.emplace_back(Loss{*reason, set.label, {}, set.is_whole()});
      for (const std::size_t member : set.members)
        loss.drives.push_back(drives[member].path);
    }
  }
  return losses;
}

}  // namespace akv::softcard
