#include "softcard/store/card_layout.hpp"

#include <algorithm>
#include <bit>
#include <stdexcept>
#include <tuple>

#include "nvme/identify.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint64_t kMinSegments = 8;  // limits the share of the data that is evicted to free a segment
constexpr std::uint64_t kTargetSegments = 256;
// On average, half of a value's size remains unused at the end of a segment. A small card therefore accepts
// as few as kFewSegments segments, so that each segment fits up to kValuesPerSegment of the largest values.
constexpr std::uint64_t kFewSegments = 128;
constexpr std::uint64_t kValuesPerSegment = 8;
constexpr std::uint64_t kLargeSegmentBytes = std::uint64_t{128} << 20U;
// Rounding up to whole values can double a segment, and the segment's header and footer add to that.
constexpr std::uint64_t kMaxRoundedSegmentBytes = 3 * kLargeSegmentBytes;
// Limits the data that a power cut can undo and that recovery must verify.
constexpr std::uint64_t kMaxUnsyncedBytes = std::uint64_t{1} << 30U;
// Spare segments hold no values, so a card has one of them for this many segments. The count is rounded up,
// because the writer often waits for the sync of a single spare, and can fill a second one meanwhile.
constexpr std::uint32_t kSegmentsPerSpare = 64;
// Limits the growth of a card that was formatted with small segments, because each segment needs memory and
// two reads at startup.
constexpr std::uint64_t kMaxSmallSegments = std::uint64_t{1} << 20U;
// A stripe is large enough for a drive to reach its full speed, and small enough that a few blocks of one
// dialog span all drives.
constexpr std::uint64_t kMaxStripeBytes = std::uint64_t{256} << 10U;
constexpr std::uint64_t kMinValueBytes = 4096;
constexpr std::uint64_t kMinValuesPerCard = 2 * kMinSegments + 2;

// Returns the size of a segment for about `bytes` of values. The segment fits a whole number of maximum-size
// values, and at least two: one relocated and one new.
std::uint64_t segment_size(std::uint64_t bytes, std::uint32_t max_value_bytes, std::uint32_t align) noexcept {
  const std::uint64_t record = record_bytes(max_value_bytes, align);
  const std::uint64_t records = std::max<std::uint64_t>(2, round_up(bytes, record) / record);
  return round_up(segment_bytes_for(records * record, records, align), kDirectAlign);
}

std::uint64_t min_segment_bytes(std::uint32_t max_value_bytes, std::uint32_t align) noexcept {
  return segment_size(0, max_value_bytes, align);
}

// Returns the number of segments of `layout` that fit on drives of `capacity` bytes.
std::uint64_t segments_in(std::uint64_t capacity, const Superblock& layout) noexcept {
  const std::uint64_t overhead = kSuperblockBytes + layout.test_bytes();
  if (capacity < overhead) return 0;
  const auto rows = (std::min(capacity, UINT64_MAX / kMaxDrives) - overhead) / layout.stripe_bytes;
  return rows * layout.stripe_bytes * layout.drives / layout.segment_bytes;
}

// Returns the maximum value size in bytes. The limit does not depend on the number of drives, so it stays the
// same when the card drops a drive.
std::uint32_t value_limit(const CardFileSpec& spec) noexcept {
  const auto limit = std::min<std::uint64_t>(spec.max_value_bytes, spec.capacity / kMinValuesPerCard);
  return static_cast<std::uint32_t>(limit / kRecordAlign * kRecordAlign);
}

bool is_consistent(const Superblock& block) noexcept {
  if (block.align != kRecordAlign && block.align != kDirectAlign) return false;
  if (block.position >= block.drives || block.drives > kMaxDrives) return false;
  const bool valid_stripe = std::has_single_bit(block.stripe_bytes) && block.stripe_bytes >= kDirectAlign &&
                            block.stripe_bytes <= (block.drives == 1 ? kDirectAlign : kMaxStripeBytes);
  const auto smallest = min_segment_bytes(block.max_value_bytes, block.align);
  return valid_stripe && block.max_value_bytes >= kMinValueBytes && block.segment_bytes % kDirectAlign == 0 &&
         block.segment_bytes >= smallest &&
         block.segment_bytes <= std::max(smallest, kMaxRoundedSegmentBytes) && block.segments >= 2 &&
         block.segments == segments_in(block.capacity, block);
}

// Finds the drives that were formatted together with the label `set`. If two drives have the same position,
// one is a copy of the other, and the first in `labels` is used.
Membership members_of(const Superblock& set, std::span<const std::optional<Superblock>> labels) {
  Membership found{.drives = set.drives, .label = set};
  for (std::size_t position = 0; position < set.drives; ++position) {
    const auto member = std::ranges::find_if(labels, [&](const std::optional<Superblock>& label) {
      return label && label->salt == set.salt && label->position == position && label->drives == set.drives &&
             is_intact(*label);
    });
    if (member == labels.end()) continue;
    found.members.push_back(static_cast<std::size_t>(member - labels.begin()));
    found.label = std::ranges::min(found.label, **member, {}, [](const Superblock& label) {
      return std::tuple(label.capacity, label.max_value_bytes);
    });
  }
  return found;
}

std::string from_to(std::uint64_t before, std::uint64_t after) {
  return " from " + std::to_string(before) + " to " + std::to_string(after);
}

}  // namespace

bool is_intact(const Superblock& label) noexcept {
  return label.version == kFileVersion && label.crc == superblock_crc(label) && is_consistent(label);
}

// Two sets of drives can have the same format number if the card has run on each set without the other. A
// complete set is then preferred, and after that the set with more available drives.
Membership find_newest_set(std::span<const std::optional<Superblock>> labels) {
  const auto rank = [](const Membership& set) {
    return std::tuple(set.label.format_number, set.is_whole(), set.members.size());
  };
  Membership newest;
  for (const auto& label : labels) {
    if (label && is_intact(*label)) newest = std::ranges::max(newest, members_of(*label, labels), {}, rank);
  }
  return newest;
}

Superblock plan_layout(const CardFileSpec& spec, std::size_t drives) {
  Superblock plan;
  plan.drives = static_cast<std::uint16_t>(drives);
  if (drives > 1) {
    const auto stripe_bytes = std::clamp(spec.capacity / kTargetSegments, kDirectAlign, kMaxStripeBytes);
    plan.stripe_bytes = static_cast<std::uint32_t>(std::bit_floor(stripe_bytes));
  }
  plan.epoch = spec.epoch;
  plan.max_age_s = static_cast<std::uint64_t>(spec.max_age.count());
  plan.capacity = spec.capacity;
  plan.max_value_bytes = value_limit(spec);
  if (plan.max_value_bytes < kMinValueBytes) {
    throw std::runtime_error("capacity " + std::to_string(spec.capacity) +
                             " is too small for a file-backed card; use at least " +
                             std::to_string(kMinValueBytes * kMinValuesPerCard) + " bytes");
  }
  plan.align = static_cast<std::uint32_t>(spec.direct ? kDirectAlign : kRecordAlign);
  const auto preferred = std::clamp(kValuesPerSegment * plan.max_value_bytes, spec.capacity / kTargetSegments,
                                    spec.capacity / kFewSegments);
  const auto wanted = spec.segment_bytes != 0 ? spec.segment_bytes : preferred;
  plan.segment_bytes = segment_size(std::min(wanted, kLargeSegmentBytes), plan.max_value_bytes, plan.align);
  plan.segments = static_cast<std::uint32_t>(segments_in(spec.capacity, plan));
  nvme::set_padded(plan.serial, spec.serial);
  return plan;
}

bool is_discarded(const Superblock& label, const CardFileSpec& spec) {
  return std::ranges::count(spec.discarded_formats, label.format_number) > 0;
}

std::string describe_other_version(const Superblock& label) {
  return std::string(label.version > kFileVersion ? "a later" : "an unsupported") +
         " release wrote the card in format " + std::to_string(label.version) +
         ", and this release reads format " + std::to_string(kFileVersion);
}

std::optional<std::uint64_t> growth_limit(const Superblock& label) noexcept {
  if (label.segment_bytes >= kLargeSegmentBytes) return std::nullopt;
  return (kMaxSmallSegments + 1) * label.segment_bytes;
}

std::optional<std::string> reason_to_format(const Superblock& found, std::uint64_t file_bytes,
                                            const CardFileSpec& spec) {
  if (found.version != kFileVersion) return describe_other_version(found);
  if (!is_intact(found)) return "the superblock is damaged";
  if (found.epoch != spec.epoch) return "it may hold blocks whose clear was given up";
  if (spec.watermark && found.watermark > *spec.watermark) return "it may hold blocks whose clear was lost";
  if (file_bytes < found.file_bytes())
    return "the file was truncated" + from_to(found.file_bytes(), file_bytes) + " bytes";
  if (spec.direct && found.align != kDirectAlign) return "the records are not aligned for --direct";
  if (spec.max_value_bytes < found.max_value_bytes)
    return "--max-value was lowered" + from_to(found.max_value_bytes, spec.max_value_bytes) +
           ", as it is by a first RDMA address";
  if (segments_in(spec.capacity, found) < found.segments) return "--capacity was lowered";
  if (const auto limit = growth_limit(found); limit && spec.capacity > std::max(*limit, found.capacity))
    return "the segments are too small to grow" + from_to(found.capacity, spec.capacity) + " bytes";
  if (spec.max_age.count() != 0 && found.max_age_s == 0)
    return "--max-age is new, and the age of the blocks is unknown";
  if (is_discarded(found, spec)) return "its blocks were discarded";
  return std::nullopt;
}

Superblock extend_layout(const Superblock& found, const CardFileSpec& spec) noexcept {
  Superblock plan = found;
  plan.max_age_s = static_cast<std::uint64_t>(spec.max_age.count());
  plan.capacity = spec.capacity;
  plan.segments = static_cast<std::uint32_t>(segments_in(spec.capacity, found));
  if (min_segment_bytes(value_limit(spec), found.align) <= found.segment_bytes)
    plan.max_value_bytes = std::max(found.max_value_bytes, value_limit(spec));
  return plan;
}

SyncLimits plan_sync_limits(const Superblock& layout, bool direct) noexcept {
  // A sync of buffered writes must first write all of their data. With more than one segment, a slow drive
  // would need so long that it would count as hung.
  if (!direct) return {};
  const auto fitting =
      std::clamp<std::uint64_t>(kMaxUnsyncedBytes / layout.segment_bytes, 2, layout.segments);
  const auto unsynced = static_cast<std::uint32_t>(fitting);
  const auto spares = (layout.segments + kSegmentsPerSpare - 1) / kSegmentsPerSpare;
  return {.unsynced_segments = unsynced, .spare_segments = std::min(spares, unsynced)};
}

std::uint64_t default_max_keys(std::uint64_t capacity) noexcept {
  constexpr std::uint64_t minimum = 65'536;
  constexpr std::uint64_t bytes_per_key = 16'384;
  constexpr std::uint64_t maximum = std::uint64_t{1} << 31U;  // EvictionPolicy has 32-bit handles
  return std::clamp(capacity / bytes_per_key, minimum, maximum);
}

}  // namespace akv::softcard
