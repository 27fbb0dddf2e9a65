#include "softcard/store/lender.hpp"

#include <fcntl.h>

#include <algorithm>
#include <stdexcept>

#include "base/events.hpp"
#include "drive/drive_reader.hpp"
#include "softcard/store/file_locks.hpp"

namespace akv::softcard {
namespace {

// The log needs three segments: the active segment, a spare segment and a segment to reclaim.
constexpr std::uint32_t kMinUnpinnedSegments = 3;

// The lock ends when the temporary descriptor is closed.
bool can_lock_records(const std::unique_ptr<Drive>& drive) {
  return set_range_lock(drive->open_read_only(), F_RDLCK, kSuperblockBytes, 1);
}

}  // namespace

Lender::Lender(const CardFile& file, SegmentManager& segments, RecordIndex& index)
    : file_(file), segments_(segments), index_(index) {
  for (const auto& drive : file.drive_set().drives)
    drive->record_node();
  const std::uint32_t count = file.superblock().segments;
  pin_locked(0, count);
  lacks_locks_ = file.is_direct() && !std::ranges::all_of(file.drive_set().drives, can_lock_records);
  if (abandoned_.empty()) return;
  if (abandoned_.size() + kMinUnpinnedSegments > count) {
    throw std::runtime_error(
        "another process has locked most of the card's drives; stop the gateways on this host and try again");
  }
  log_event(Level::info, "segments_still_lent", {{"segments", abandoned_.size()}});
}

// Returns true if any byte of the segments is locked. Locks cover byte ranges of a drive, so they also
// protect records that were lent before the card was formatted with a different layout.
bool Lender::is_locked(std::uint32_t first_segment, std::uint32_t count) const {
  const Superblock& layout = file_.superblock();
  const auto parts = extents_on_drives(layout.striping(), layout.file_offset(first_segment, 0),
                                       count * layout.segment_bytes);
  return std::ranges::any_of(parts, [this](const DriveIo& part) {
    return file_.drive_set().drives[part.drive]->is_locked(part.offset, part.bytes);
  });
}

// Pins each locked segment in the range. Searches by bisection, because a card can have millions of segments.
void Lender::pin_locked(std::uint32_t first_segment, std::uint32_t count) {
  if (!is_locked(first_segment, count)) return;
  if (count == 1) {
    segments_.pin(first_segment);
    abandoned_.insert(first_segment);
    return;
  }
  pin_locked(first_segment, count / 2);
  pin_locked(first_segment + count / 2, count - count / 2);
}

void Lender::abandon(std::uint32_t segment) {
  const std::lock_guard lock(mutex_);
  if (!abandoned_.insert(segment).second) segments_.unpin(segment);
}

void Lender::unpin_abandoned() {
  const std::lock_guard lock(mutex_);
  std::erase_if(abandoned_, [this](std::uint32_t segment) {
    if (is_locked(segment, 1)) return false;
    segments_.unpin(segment);
    return true;
  });
}

Borrower::Borrower(Lender& lender) : lender_(lender) {
  for (const auto& drive : lender.file_.drive_set().drives)
    drives_.push_back(drive->open_read_only());
}

Borrower::~Borrower() {
  for (const auto& [position, part] : loans_) {
    lender_.file_.drive_set().drives[position.second]->end_lent_read(0);
    lender_.abandon(part.segment);
  }
}

std::optional<LentRecord> Borrower::lend(const nvme::KvKey& key, std::uint32_t max_bytes) {
  const CardFile& file = lender_.file_;
  const Superblock& layout = file.superblock();
  if (loans_.size() >= DriveReader::kMaxReadsPerDrive * drives_.size() || !file.can_lend())
    return std::nullopt;
  const auto location = lender_.index_.locate_served(key);
  if (!location) return std::nullopt;
  const IndexEntry& entry = location->entry;
  const auto offset = layout.file_offset(entry.segment, entry.offset());
  const nvme::RecordPlace place{offset / nvme::kDriveBlockBytes, entry.value_bytes};
  const bool is_lendable = entry.value_bytes >= nvme::kMinLentBytes && entry.value_bytes <= max_bytes &&
                           nvme::RecordPlace::decode(place.encode()) == place;
  if (!is_lendable || !lender_.segments_.try_pin(entry.segment, location->sequence)) return std::nullopt;

  std::vector<Loans::iterator> added;
  bool locked = true;
  const auto bytes = record_bytes(entry.value_bytes, layout.align);
  for (const DriveIo& io : extents_on_drives(layout.striping(), offset, bytes)) {
    lender_.segments_.pin(entry.segment);
    file.drive_set().drives[io.drive]->begin_lent_read();
    added.push_back(loans_.insert({{place.block, io.drive}, {key, entry.segment, io.offset, io.bytes}}));
    locked = locked && set_range_lock(drives_[io.drive], F_RDLCK, io.offset, io.bytes);
  }
  lender_.segments_.unpin(entry.segment);
  lender_.lacks_locks_ = !locked;
  if (!locked) {
    for (const auto loan : added)
      end_loan(loan, /*was_read=*/false);
    return std::nullopt;
  }
  lender_.index_.on_read(*location);
  return LentRecord{place, location->accepted};
}

bool Borrower::take_back(const nvme::ReturnedPart& part) {
  const auto loan = loans_.find({part.block, part.drive});
  if (loan == loans_.end()) return false;
  end_loan(loan, part.was_read != 0);
  return true;
}

// A part can be lent several times at once, but the kernel does not count repeated locks on a range. The
// range is therefore unlocked only when the last loan of the part is released.
void Borrower::end_loan(Loans::iterator loan, bool was_read) {
  const auto [position, part] = *loan;
  const std::size_t drive = position.second;
  loans_.erase(loan);
  if (!loans_.contains(position)) set_range_lock(drives_[drive], F_UNLCK, part.offset, part.bytes);
  lender_.file_.drive_set().drives[drive]->end_lent_read(was_read ? part.bytes : 0);
  lender_.segments_.unpin(part.segment);
}

std::optional<nvme::KvKey> Borrower::any_lent_key() const {
  return loans_.empty() ? std::nullopt : std::optional(loans_.begin()->second.key);
}

}  // namespace akv::softcard
