// Lends records to hosts that read a card's drives themselves (docs/design/local-reads.md).
//
// A lent record must not be overwritten until its reader's I/O has ended, even if the reader or the card
// dies. So the card takes an open file description lock on it through the reader's own descriptors. The
// kernel keeps that lock while any read uses them, and a restarted card finds it.
#pragma once

#include <cstdint>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <utility>
#include <vector>

#include "base/unique_fd.hpp"
#include "nvme/local_reads.hpp"
#include "softcard/store/card_file.hpp"
#include "softcard/store/record_index.hpp"
#include "softcard/store/segment_manager.hpp"

namespace akv::softcard {

// The part that all borrowers of a card share. Thread-safe.
class Lender {
 public:
  // Pins the segments that are still lent from an earlier run. Throws std::runtime_error if that leaves too
  // few others, or if a gateway still reads a drive through another device node.
  Lender(const CardFile& file, SegmentManager& segments, RecordIndex& index);

  // Returns `on`, or the reason why this card lends nothing.
  [[nodiscard]] nvme::LocalReads availability() const noexcept {
    return file_.is_direct() ? nvme::LocalReads::on : nvme::LocalReads::buffered;
  }
  // Unpins the segments of former borrowers whose locks have gone. Call it periodically.
  void unpin_abandoned();

 private:
  friend class Borrower;

  [[nodiscard]] bool is_locked(std::uint32_t first_segment, std::uint32_t count) const;
  void pin_locked(std::uint32_t first_segment, std::uint32_t count);
  // Takes over one pin of the segment.
  void abandon(std::uint32_t segment);

  const CardFile& file_;
  SegmentManager& segments_;
  RecordIndex& index_;
  std::mutex mutex_;
  std::set<std::uint32_t> abandoned_;  // each holds one pin
};

// The loans to one I/O queue. Not thread-safe.
class Borrower {
 public:
  // Opens the drives for reading. Throws std::system_error.
  explicit Borrower(Lender& lender);
  // The remaining loans end when the host has closed the drives and its reads have ended.
  ~Borrower();
  Borrower(const Borrower&) = delete;
  Borrower& operator=(const Borrower&) = delete;

  [[nodiscard]] std::span<const UniqueFd> drives() const noexcept { return drives_; }
  [[nodiscard]] std::uint32_t stripe_bytes() const noexcept {
    return lender_.file_.superblock().stripe_bytes;
  }

  // Counts as a read of the value. Returns nullopt if the card must send it instead: for example if it is
  // small or larger than `max_bytes`, if too much is lent, or after an I/O error.
  [[nodiscard]] std::optional<nvme::RecordPlace> lend(const nvme::KvKey& key, std::uint32_t max_bytes);
  // Returns false if that part is not lent.
  [[nodiscard]] bool take_back(const nvme::ReturnedPart& part);
  // Returns the key of a record that is still lent, if there is one.
  [[nodiscard]] std::optional<nvme::KvKey> any_lent_key() const;

 private:
  // One drive's part of a record. Each loan of it holds one pin.
  struct Part {
    nvme::KvKey key;
    std::uint32_t segment{0};
    std::uint64_t offset{0};
    std::size_t bytes{0};
  };
  using Loans = std::multimap<std::pair<std::uint64_t, std::size_t>, Part>;  // by record block and drive

  void end_loan(Loans::iterator loan, bool was_read);

  Lender& lender_;
  std::vector<UniqueFd> drives_;
  Loans loans_;
};

}  // namespace akv::softcard
