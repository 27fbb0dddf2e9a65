// On-disk format of a card. Each drive has a 4,096-byte block with its label, its part of the log, and an
// area for tests. The log is striped over the drives (drive/stripes.hpp), and consists of equal-size
// segments.
//
// A segment holds a header and records (header + value). When full, it is sealed with a footer: a table of
// its records and a trailer. Everything is little-endian and aligned to 64 bytes, or 4,096 for direct I/O.
//
// Recovery replays segments by sequence number and records by offset. Each record carries its segment's
// sequence number and the previous header's CRC. These fields distinguish the record from data left by an
// earlier use of the segment. Header CRCs have a per-file random salt, so a stored value cannot forge a
// record.
//
// The record of an overwritten or deleted value is marked stale in place, so the old value cannot reappear if
// the newer record is lost. The table entry is marked too, because recovery reads only the table of a sealed
// segment, and not its records. The marks are written in the background. Until they are durable, the newer
// record's segment is not erased, so that recovery finds the newer record and repeats the marks.
//
// A power cut may lose any part of the newest segments, so recovery verifies all their values. The header of
// the newest segment says where those segments begin. Older segments have been synced, except for stale
// marks.
//
// Under a maximum age, each record has a stamp that says when its value was accepted, and expired records are
// zeroed in place (expiry.hpp). A sealed segment is zero outside its header, records and footer. A free
// segment may hold anything, unless it starts with kZeroedMagic. The fields for all this were once reserved,
// so a release that does not know them reads the card, and its own records have an unknown age.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstddef>
#include <cstdint>

#include "base/crc32c.hpp"
#include "drive/stripes.hpp"
#include "eviction/lineage.hpp"
#include "nvme/kv.hpp"
#include "nvme/local_io.hpp"
#include "nvme/wire.hpp"
#include "softcard/common/max_age.hpp"

namespace akv::softcard {

inline constexpr std::uint64_t kRecordAlign = 64;
inline constexpr std::uint64_t kFileMagic = 0x3144524143564B41;  // "AKVCARD1"
inline constexpr std::uint64_t kDirectAlign = nvme::kDriveBlockBytes;
inline constexpr std::uint32_t kFileVersion = 9;
inline constexpr std::uint32_t kTestBlocks = 2;             // of kDirectAlign bytes, for the self-test
inline constexpr std::uint32_t kSegmentMagic = 0x47455341;  // "ASEG"
inline constexpr std::uint32_t kZeroedMagic = 0x52455A41;   // "AZER"
inline constexpr std::uint32_t kTrailerMagic = 0x444E4541;  // "AEND"
inline constexpr std::uint32_t kRecordMagic = 0x43455241;   // "AREC"
// XORed into a record's or table entry's CRC to mark it stale.
inline constexpr std::uint32_t kStaleMask = 0x44414544;  // "DEAD"
// Far enough below 2^64 that incrementing a valid sequence number never wraps around to 0.
inline constexpr std::uint64_t kMaxSequence = std::uint64_t{1} << 63U;

[[nodiscard]] constexpr std::uint64_t round_up(std::uint64_t value, std::uint64_t unit) noexcept {
  return (value + unit - 1) / unit * unit;
}

// Identifies the inode through which a block device was opened, as in stat(). Zero for a file.
struct DeviceNode {
  std::uint64_t file_system{0};
  std::uint64_t inode{0};

  bool operator==(const DeviceNode&) const = default;
};

// A drive's label. The rest of its block is zero. Every version must keep this size and these fields in
// place, so that a card recognises its own drives after an upgrade or a rollback.
struct Superblock {
  std::uint64_t magic{kFileMagic};
  std::uint32_t version{kFileVersion};
  std::uint32_t segments{0};
  std::uint64_t segment_bytes{0};
  std::uint64_t capacity{0};  // bytes per drive
  std::uint64_t salt{0};      // the same on all drives that were formatted together
  std::uint32_t max_value_bytes{0};
  char serial[20]{};                  // padded with spaces
  std::uint32_t align{kRecordAlign};  // or kDirectAlign
  std::uint32_t crc{0};               // covers all other fields
  // Increases with each format, and is at least the Unix time in microseconds. A dropped drive keeps its
  // older number.
  std::uint64_t format_number{0};
  std::uint32_t padding{0};
  std::uint32_t stripe_bytes{kDirectAlign};  // consecutive bytes of the log on one drive
  std::uint16_t position{0};                 // index of this drive in the card
  std::uint16_t drives{1};        // 0 on a drive that `akv-softcard label` has claimed for a future card
  std::uint32_t just_dropped{0};  // 1 from the drop of a failed drive until the card's next start
  DeviceNode node{};              // the device node on which lent records are locked
  std::uint64_t drive_id{0};      // survives reformatting; if 0, the ID is salt + position
  // The leading bytes that the user gave to akv with `label --force`. Old data there is not foreign data.
  std::uint64_t forced_bytes{0};
  // See CardFileSpec for `epoch` and `watermark`.
  std::uint64_t epoch{0};
  std::uint64_t watermark{0};
  std::uint64_t max_age_s{0};  // the limit of the card's last run, or 0 if that run stamped no records
  ClockMark clock{};
  std::uint8_t reserved[72]{};

  [[nodiscard]] std::uint64_t total_capacity() const noexcept { return capacity * drives; }
  [[nodiscard]] Striping striping() const noexcept { return {stripe_bytes, drives}; }
  // Converts an offset in a segment to a byte offset in the card. If the card has one drive, the result is
  // also the offset on that drive.
  [[nodiscard]] std::uint64_t file_offset(std::uint32_t segment, std::uint64_t offset) const noexcept {
    return kSuperblockBytes + segment * segment_bytes + offset;
  }
  // Returns the offset of the test area on each drive. The area contains the self-test blocks and, if the
  // card has several drives, one stripe for the speed test.
  [[nodiscard]] std::uint64_t test_offset() const noexcept {
    return kSuperblockBytes +
           round_up(segments * segment_bytes, std::uint64_t{stripe_bytes} * drives) / drives;
  }
  [[nodiscard]] std::uint64_t test_bytes() const noexcept {
    return kTestBlocks * kDirectAlign + (drives > 1 ? stripe_bytes : 0);
  }
  // Returns the bytes that the card uses on each drive.
  [[nodiscard]] std::uint64_t file_bytes() const noexcept { return test_offset() + test_bytes(); }
};
static_assert(sizeof(Superblock) == 256 && offsetof(Superblock, crc) == 68 &&
              offsetof(Superblock, drives) == 90);

// Converts between times and the 16-bit stamps of one segment's records. Stamp 0 stands for an unknown time.
struct StampScale {
  static constexpr std::int64_t kMaxStamp = UINT16_MAX;

  // Returns a scale from one limit before `now` to at least two limits after it. The ticks of all segments
  // coincide, so a record that is copied again and again is rounded only once.
  [[nodiscard]] static constexpr StampScale around(CardTime now, std::chrono::milliseconds limit) noexcept {
    const auto tick = std::bit_ceil(static_cast<std::uint64_t>(4 * limit.count() / kMaxStamp + 1));
    return {(static_cast<std::uint64_t>((now - limit).count()) / tick - 1) * tick, tick};
  }

  [[nodiscard]] constexpr CardTime time_of(std::uint16_t stamp) const noexcept {
    if (stamp == 0 || tick_ms == 0) return kUnknownTime;
    return CardTime(std::min<std::uint64_t>(base_ms + stamp * tick_ms, kMaxCardTime.count()));
  }
  // Rounds down, so a value never becomes younger.
  [[nodiscard]] constexpr std::uint16_t stamp_of(CardTime time) const noexcept {
    const auto ms = static_cast<std::uint64_t>(time.count());
    if (tick_ms == 0 || ms < base_ms) return 0;
    return static_cast<std::uint16_t>(std::min<std::uint64_t>((ms - base_ms) / tick_ms, kMaxStamp));
  }
  // Returns true if values of any age up to `limit` get an accurate stamp at the time `now`.
  [[nodiscard]] constexpr bool suits(CardTime now, std::chrono::milliseconds limit) const noexcept {
    return tick_ms == around(now, limit).tick_ms && stamp_of(now - limit) > 0 && stamp_of(now) < kMaxStamp;
  }

  std::uint64_t base_ms{0};  // a CardTime
  std::uint64_t tick_ms{0};  // 0 if the records have no stamps
};

struct SegmentHeader {
  std::uint32_t magic{kSegmentMagic};
  std::uint32_t reserved{0};
  std::uint64_t sequence{0};
  std::uint64_t previous_sequence{0};  // sequence number of the previous segment
  std::uint64_t previous_used{0};      // end offset of that segment's records
  std::uint64_t first_unsynced{0};     // segments with a lower sequence number have been synced
  StampScale scale{};
  std::uint8_t padding[4]{};
  std::uint32_t crc{0};  // see header_crc()
};
static_assert(sizeof(SegmentHeader) == kRecordAlign && offsetof(SegmentHeader, crc) == 60);

enum class RecordKind : std::uint8_t { value = 1, removed = 2 };

struct RecordHeader {
  std::uint32_t magic{kRecordMagic};
  RecordKind kind{RecordKind::value};
  std::uint8_t key_length{0};
  std::uint16_t stamp{0};     // see StampScale
  std::uint64_t sequence{0};  // the segment's sequence number
  std::uint32_t value_bytes{0};
  std::uint32_t value_crc{0};
  std::array<std::byte, nvme::kKvKeyMaxBytes> key{};
  std::uint32_t previous{0};  // CRC of the previous record's header in this segment
  Lineage lineage{};
  std::uint8_t padding[4]{};
  std::uint32_t crc{0};  // see header_crc() and kStaleMask
};
static_assert(sizeof(RecordHeader) == kRecordAlign && offsetof(RecordHeader, crc) == 60);

// Footer entry for one record. Entries are sorted by offset.
struct TableEntry {
  std::array<std::byte, nvme::kKvKeyMaxBytes> key{};
  std::uint32_t unit{0};  // the record's offset in the segment / kRecordAlign
  std::uint32_t value_bytes{0};
  std::uint8_t key_length{0};
  RecordKind kind{RecordKind::value};
  std::uint16_t stamp{0};
  Lineage lineage{};
  std::uint32_t crc{0};  // salted with salt + segment sequence; see kStaleMask

  [[nodiscard]] nvme::KvKey kv_key() const noexcept { return {.bytes = key, .length = key_length}; }
  [[nodiscard]] std::uint64_t offset() const noexcept { return unit * kRecordAlign; }
};
static_assert(sizeof(TableEntry) == 44 && offsetof(TableEntry, crc) == 40);

struct SegmentTrailer {
  std::uint32_t magic{kTrailerMagic};
  std::uint32_t records{0};
  std::uint64_t sequence{0};
  std::uint64_t used{0};  // end offset of the records
  std::uint8_t padding[36]{};
  std::uint32_t crc{0};  // see header_crc()
};
static_assert(sizeof(SegmentTrailer) == kRecordAlign && offsetof(SegmentTrailer, crc) == 60);

template <nvme::WireStruct T>
[[nodiscard]] std::uint32_t header_crc(const T& header, std::uint64_t salt) noexcept {
  Crc32c crc;
  crc.update(nvme::wire_bytes(salt));
  crc.update(nvme::wire_bytes(header).first(offsetof(T, crc)));
  return crc.value();
}

template <nvme::WireStruct T>
void seal(T& header, std::uint64_t salt) noexcept {
  header.crc = header_crc(header, salt);
}

[[nodiscard]] inline std::uint32_t superblock_crc(Superblock block) noexcept {
  block.crc = 0;
  return crc32c(nvme::wire_bytes(block));
}

// Returns the entry for the record at `offset` in its segment.
[[nodiscard]] inline TableEntry table_entry(const RecordHeader& record, std::uint64_t offset,
                                            std::uint64_t salt) noexcept {
  TableEntry entry{.key = record.key,
                   .unit = static_cast<std::uint32_t>(offset / kRecordAlign),
                   .value_bytes = record.value_bytes,
                   .key_length = record.key_length,
                   .kind = record.kind,
                   .stamp = record.stamp,
                   .lineage = record.lineage};
  seal(entry, salt + record.sequence);
  return entry;
}

// Returns the offset of a value in its record. A value that qualifies for local reads is preceded by padding,
// so that the data after its envelope (kValuePrefixBytes) is aligned for direct I/O.
[[nodiscard]] constexpr std::uint64_t value_offset(std::uint64_t value_bytes, std::uint64_t align) noexcept {
  const bool is_lendable = align == kDirectAlign && value_bytes >= nvme::kMinLentBytes;
  return is_lendable ? kDirectAlign - nvme::kValuePrefixBytes : sizeof(RecordHeader);
}

[[nodiscard]] constexpr std::uint64_t record_bytes(std::uint64_t value_bytes,
                                                   std::uint64_t align = kRecordAlign) noexcept {
  return round_up(value_offset(value_bytes, align) + value_bytes, align);
}

// Returns the size of the table and trailer for `records` entries.
[[nodiscard]] constexpr std::uint64_t footer_bytes(std::uint64_t records, std::uint64_t align) noexcept {
  return round_up(records * sizeof(TableEntry), align) + align;
}

// Returns the size of a segment with its header, `records` records of `bytes` in total, and its footer.
[[nodiscard]] constexpr std::uint64_t segment_bytes_for(std::uint64_t bytes, std::uint64_t records,
                                                        std::uint64_t align) noexcept {
  return align + bytes + footer_bytes(records, align);
}

// Returns the offset of a table in its segment.
[[nodiscard]] constexpr std::uint64_t table_offset(const Superblock& layout, std::uint32_t records) noexcept {
  return layout.segment_bytes - footer_bytes(records, layout.align);
}

}  // namespace akv::softcard
