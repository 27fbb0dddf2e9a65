#include "softcard/store/card_layout.hpp"

#include <algorithm>
#include <stdexcept>

#include "nvme/identify.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint64_t kMinSegments = 8;  // limits the fraction of data that one eviction drops
constexpr std::uint64_t kTargetSegments = 256;
constexpr std::uint64_t kMaxSegmentBytes = std::uint64_t{64} << 20U;
// Each segment costs memory and two reads at startup, which limits how far a tiny card can grow.
constexpr std::uint64_t kMaxSmallSegments = std::uint64_t{1} << 20U;
constexpr std::uint64_t kMinValueBytes = 4096;
constexpr std::uint64_t kMinValuesPerCard = 2 * kMinSegments + 2;

// A segment must fit two maximum-size values: one relocated and one new.
std::uint64_t min_segment_bytes(std::uint32_t max_value_bytes, std::uint32_t align) noexcept {
  return round_up(segment_bytes_for(2 * record_bytes(max_value_bytes, align), 2, align), kDirectAlign);
}

std::uint64_t segments_in(std::uint64_t capacity, std::uint64_t segment_bytes) noexcept {
  constexpr std::uint64_t overhead = kSuperblockBytes + kTestBlocks * kDirectAlign;
  return capacity < overhead ? 0 : (capacity - overhead) / segment_bytes;
}

std::uint32_t value_limit(const CardFileSpec& spec) noexcept {
  const auto limit = std::min<std::uint64_t>(spec.max_value_bytes, spec.capacity / kMinValuesPerCard);
  return static_cast<std::uint32_t>(limit / kRecordAlign * kRecordAlign);
}

// A superblock with a valid CRC must still not cause huge allocations or out-of-range I/O.
bool is_consistent(const Superblock& block) noexcept {
  if (block.align != kRecordAlign && block.align != kDirectAlign) return false;
  const auto smallest = min_segment_bytes(block.max_value_bytes, block.align);
  return block.max_value_bytes >= kMinValueBytes && block.segment_bytes % kDirectAlign == 0 &&
         block.segment_bytes >= smallest && block.segment_bytes <= std::max(smallest, kMaxSegmentBytes) &&
         block.segments >= 2 && block.segments == segments_in(block.capacity, block.segment_bytes);
}

std::string from_to(std::uint64_t before, std::uint64_t after) {
  return " from " + std::to_string(before) + " to " + std::to_string(after);
}

}  // namespace

Superblock plan_layout(const CardFileSpec& spec) {
  Superblock plan;
  plan.capacity = spec.capacity;
  plan.max_value_bytes = value_limit(spec);
  if (plan.max_value_bytes < kMinValueBytes) {
    throw std::runtime_error("capacity " + std::to_string(spec.capacity) +
                             " is too small for a file-backed card; use at least " +
                             std::to_string(kMinValueBytes * kMinValuesPerCard) + " bytes");
  }
  plan.align = static_cast<std::uint32_t>(spec.direct ? kDirectAlign : kRecordAlign);
  const auto wanted = spec.segment_bytes != 0 ? spec.segment_bytes : spec.capacity / kTargetSegments;
  plan.segment_bytes = std::max(round_up(std::min(wanted, kMaxSegmentBytes), kDirectAlign),
                                min_segment_bytes(plan.max_value_bytes, plan.align));
  plan.segments = static_cast<std::uint32_t>(segments_in(spec.capacity, plan.segment_bytes));
  nvme::set_padded(plan.serial, spec.serial);
  return plan;
}

std::optional<std::string> reason_to_format(const Superblock& found, std::uint64_t file_bytes,
                                            const CardFileSpec& spec) {
  if (found.version != kFileVersion)
    return "the format version changed" + from_to(found.version, kFileVersion);
  if (found.crc != superblock_crc(found) || !is_consistent(found)) return "the superblock is damaged";
  if (file_bytes < found.file_bytes())
    return "the file was truncated" + from_to(found.file_bytes(), file_bytes) + " bytes";
  if (spec.direct && found.align != kDirectAlign) return "the records are not aligned for --direct";
  if (spec.max_value_bytes < found.max_value_bytes)
    return "--max-value was lowered" + from_to(found.max_value_bytes, spec.max_value_bytes);
  const auto segments = segments_in(spec.capacity, found.segment_bytes);
  if (segments < found.segments) return "--capacity was lowered" + from_to(found.capacity, spec.capacity);
  if (segments > kMaxSmallSegments && found.segment_bytes < kMaxSegmentBytes)
    return "the segments are too small to grow" + from_to(found.capacity, spec.capacity) + " bytes";
  return std::nullopt;
}

Superblock extend_layout(const Superblock& found, const CardFileSpec& spec) noexcept {
  Superblock plan = found;
  plan.capacity = spec.capacity;
  plan.segments = static_cast<std::uint32_t>(segments_in(spec.capacity, found.segment_bytes));
  if (min_segment_bytes(value_limit(spec), found.align) <= found.segment_bytes)
    plan.max_value_bytes = std::max(found.max_value_bytes, value_limit(spec));
  plan.crc = superblock_crc(plan);
  return plan;
}

std::uint64_t default_max_keys(std::uint64_t capacity) noexcept {
  constexpr std::uint64_t minimum = 65'536;
  constexpr std::uint64_t bytes_per_key = 16'384;
  constexpr std::uint64_t maximum = std::uint64_t{1} << 31U;  // EvictionPolicy has 32-bit handles
  return std::clamp(capacity / bytes_per_key, minimum, maximum);
}

}  // namespace akv::softcard
