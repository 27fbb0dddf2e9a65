// Lends records to gateways, which then read them directly from the card's drives
// (docs/internals/architecture.md).
//
// A lent record must not be overwritten until the gateway's read has completed, even if the gateway or the
// card crashes. The card therefore takes an open file description (OFD) lock on the record, through the
// descriptors that it passed to the gateway. The kernel keeps the lock while any read still uses those
// descriptors, so a restarted card can find out which records are still lent.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <utility>
#include <vector>

#include "base/unique_fd.hpp"
#include "nvme/local_io.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/record_index.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

struct LentRecord : nvme::RecordPlace {
  CardTime accepted{kUnknownTime};
};

// The lending state that all Borrowers of a card share. Thread-safe.
class Lender {
 public:
  // Pins the segments that contain records lent by an earlier run of the card, so that those segments are not
  // reused. Throws std::runtime_error if too few unpinned segments remain, or if a gateway still reads a
  // drive through another device node.
  Lender(const CardFile& file, SegmentManager& segments, RecordIndex& index);

  // Returns `on`, or the reason why this card lends nothing.
  [[nodiscard]] nvme::LocalReads availability() const noexcept {
    return file_.is_direct() ? nvme::LocalReads::on : nvme::LocalReads::buffered;
  }
  // Returns true if a drive refused the latest attempt to lock a record.
  [[nodiscard]] bool lacks_locks() const noexcept { return lacks_locks_; }
  // Unpins each abandoned segment on which no lock remains. A segment is abandoned if it had outstanding
  // loans when their Borrower was destroyed or the card exited. Call this periodically.
  void unpin_abandoned();

 private:
  friend class Borrower;

  [[nodiscard]] bool is_locked(std::uint32_t first_segment, std::uint32_t count) const;
  void pin_locked(std::uint32_t first_segment, std::uint32_t count);
  // Takes over the caller's pin on the segment. unpin_abandoned() releases the pin later.
  void abandon(std::uint32_t segment);

  const CardFile& file_;
  SegmentManager& segments_;
  RecordIndex& index_;
  std::atomic<bool> lacks_locks_{false};
  std::mutex mutex_;
  std::set<std::uint32_t> abandoned_;  // abandoned segments, each with one pin
};

// Tracks the records that are lent to one I/O queue of a gateway. Not thread-safe.
class Borrower {
 public:
  // Opens the drives for reading. Throws std::system_error.
  explicit Borrower(Lender& lender);
  // Segments with outstanding loans stay pinned until the gateway has closed the drives and its reads have
  // completed.
  ~Borrower();
  Borrower(const Borrower&) = delete;
  Borrower& operator=(const Borrower&) = delete;

  [[nodiscard]] std::span<const UniqueFd> drives() const noexcept { return drives_; }
  [[nodiscard]] std::uint32_t stripe_bytes() const noexcept {
    return lender_.file_.superblock().stripe_bytes;
  }

  // Lends the record of `key` and returns its location on the drives. For eviction, a loan counts as a read.
  //
  // Returns nullopt if the card must handle the Retrieve itself: for example, if the key is absent, the value
  // is smaller than kMinLentBytes or larger than `max_bytes`, too many loans are outstanding, the record's
  // segment is being freed, or a drive has had an I/O error.
  [[nodiscard]] std::optional<LentRecord> lend(const nvme::KvKey& key, std::uint32_t max_bytes);
  // Ends one loan of a record's part on one drive, which the gateway has finished reading. Returns false if
  // the part is not lent.
  [[nodiscard]] bool take_back(const nvme::ReturnedPart& part);
  // Returns the key of a record that is still lent, if there is one.
  [[nodiscard]] std::optional<nvme::KvKey> any_lent_key() const;

 private:
  // The part of a record that lies on one drive. Each loan of a part pins the record's segment once.
  struct Part {
    nvme::KvKey key;
    std::uint32_t segment{0};
    std::uint64_t offset{0};
    std::size_t bytes{0};
  };
  // Keyed by the record's first block and the drive's position.
  using Loans = std::multimap<std::pair<std::uint64_t, std::size_t>, Part>;

  void end_loan(Loans::iterator loan, bool was_read);

  Lender& lender_;
  std::vector<UniqueFd> drives_;
  Loans loans_;
};

}  // namespace akv::softcard
