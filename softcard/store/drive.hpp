// One file or block device of a card: its lock, label, space, blocking I/O and self-test.
#pragma once

#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <filesystem>
#include <functional>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/unique_fd.hpp"
#include "drive/drive_queue.hpp"
#include "drive/volume.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/common/value.hpp"
#include "softcard/store/drive_health.hpp"
#include "softcard/store/file_format.hpp"

namespace akv::softcard {

// A drive that was unplugged may reappear with different contents. After any I/O error, nothing is therefore
// written until the label has been verified again. A full volume or quota is not such an error, and only
// makes the drive full.
//
// Functions that return an int return an errno value, or 0. I/O is thread-safe.
class Drive {
 public:
  struct OpenOptions {
    bool direct{false};     // use O_DIRECT
    bool create{false};     // create an absent file with mode 0600
    bool read_only{false};  // for an inspection, which also accepts foreign data and a drive that is in use
    bool force{false};      // claim the whole drive, whatever it holds
    int descriptor{-1};     // an inherited descriptor through which to open the drive, instead of the path
  };

  // Opens and locks the drive, and reads its label. Throws std::runtime_error if the drive is in use, starts
  // with other data or has sectors of more than 4 KiB, and std::system_error on I/O errors.
  Drive(std::filesystem::path path, OpenOptions options);

  [[nodiscard]] const std::filesystem::path& path() const noexcept { return path_; }
  [[nodiscard]] int descriptor() const noexcept { return fd_.get(); }
  // Returns the size in bytes that the drive had when it was opened.
  [[nodiscard]] std::uint64_t size() const noexcept { return size_; }
  [[nodiscard]] bool has_direct_io() const noexcept { return static_cast<bool>(test_fd_); }
  // Returns true if a card, a file system or a RAID array is using the drive. Requires that the drive was
  // opened with `read_only`.
  [[nodiscard]] bool is_in_use() const;
  // Throws std::runtime_error if a card on another machine uses the drive. The locks of some network volumes
  // are visible only on one machine. On such a volume, the check may take more than a second.
  void require_no_remote_card() const;
  [[nodiscard]] std::optional<Disk> disk() const { return find_disk(fd_.get()); }
  // Returns the drive's ID, which does not change when the drive gets another path or joins another card. The
  // ID is 0 if the drive had no label.
  [[nodiscard]] std::uint64_t id() const noexcept { return id_; }
  // Sets the ID that write_label() records.
  void set_id(std::uint64_t id) noexcept { id_ = id; }
  // The untrusted label that the drive had when it was opened, or nullopt if the drive was in no card.
  [[nodiscard]] const std::optional<Superblock>& label() const noexcept { return label_; }
  // Checks a drive that has no label. Throws std::runtime_error if the drive contains data.
  void require_blank() const;
  // See volume.hpp. Call require_blank() first.
  void disable_copy_on_write() { akv::disable_copy_on_write(fd_.get(), path_); }
  [[nodiscard]] bool has_copy_on_write() const noexcept {
    return !device_ && has_btrfs_copy_on_write(fd_.get());
  }
  // Checks that the drive is writable by rewriting the first block with its own contents. A read would not be
  // enough, because a worn-out drive can still be read. Throws std::system_error if the write fails.
  void require_writable();
  // Returns the offset of a nonzero byte in [begin, end), or nullopt if none is found. `begin` must be
  // aligned to kDirectAlign. `progress` receives the offset of each read. Skips
  // Superblock::forced_bytes. Throws std::system_error.
  [[nodiscard]] std::optional<std::uint64_t> find_data(
      std::uint64_t begin, std::uint64_t end, const std::function<void(std::uint64_t)>& progress = {}) const;

  // Reserves the first `bytes` of the drive, so that a running card does not hit ENOSPC. On a volume without
  // fallocate(), only extends the file, which is then sparse.
  [[nodiscard]] int preallocate(std::uint64_t bytes) noexcept;
  // Like preallocate(), but throws std::runtime_error.
  void require_space(std::uint64_t bytes);
  // Frees and zeroes the byte range [begin, end) after the card has shrunk. If the card grew again, it would
  // mistake nonzero bytes in the range for foreign data.
  void release(std::uint64_t begin, std::uint64_t end);
  // Makes a byte range read as zeros, and keeps its space reserved. With `direct`, the range must be aligned.
  [[nodiscard]] int zero(std::uint64_t offset, std::uint64_t bytes) noexcept;
  // Writes `label`, after filling in the drive's ID, the recorded device node and the CRC. Returns when the
  // label is durable. Throws std::system_error.
  void write_label(Superblock label);

  // Makes this drive the member at `position` of `layout`. Call this before any of the methods below.
  // `faults` may be null.
  void join(const Superblock& layout, std::size_t position, FaultInjector* faults);

  // Transfers all of `vectors` with blocking calls. `op` is file_read or file_write.
  [[nodiscard]] int transfer(FaultOp op, std::uint64_t offset, std::vector<iovec> vectors) noexcept;
  // Like transfer(), but asynchronous, on `queue`. Returns the start time to pass to finish(), or nullopt if
  // the I/O was not submitted.
  [[nodiscard]] std::optional<TimePoint> start(DriveQueue& queue, FaultOp op, std::uint64_t offset,
                                               std::span<const iovec> vectors, void* tag) noexcept;
  // Records the result of an I/O from start(). A failure does not count as a drive error, because
  // the caller retries the I/O with transfer().
  void finish(FaultOp op, TimePoint started, int result) noexcept;
  // Makes all finished writes durable.
  [[nodiscard]] int sync() noexcept;

  // Returns a new open file description for O_DIRECT reads. Throws std::system_error.
  [[nodiscard]] UniqueFd open_read_only() const;
  // Returns true if another open file description has a lock in the range.
  [[nodiscard]] bool is_locked(std::uint64_t offset, std::uint64_t bytes) const noexcept;
  // Records in the label through which device node (inode) a block device is open. The locks on lent records
  // are visible only through the node on which they were taken. Therefore throws std::runtime_error if the
  // label specifies a different node that still has locks.
  void record_node();
  // Writes `watermark` to the label, unless the label already has that number or a higher one. After a
  // failure, which the self-test reports, the next call tries again.
  void raise_watermark(std::uint64_t watermark);
  // Writes `mark` to the label.
  [[nodiscard]] int record_clock(const ClockMark& mark);
  // Returns true from an I/O error until the label has been verified again.
  [[nodiscard]] bool is_label_in_doubt() const noexcept { return label_in_doubt_; }
  // Returns true from an I/O that failed with ENOSPC or EDQUOT until self_test() finds space again.
  [[nodiscard]] bool is_full() const noexcept { return space_error_ != 0; }
  // Returns the reason while the drive is full.
  [[nodiscard]] std::optional<std::string> describe_full() const;
  // These two methods add a gateway's local read to the drive's statistics. `bytes` is 0 unless the read
  // succeeded.
  void begin_lent_read() noexcept { tracker_.begin_lent(); }
  void end_lent_read(std::uint64_t bytes) noexcept;

  // Verifies the label, then writes a test block and reads it back, bypassing the page cache if the file
  // system supports direct I/O. `round` selects the block and the pattern. Returns a description of the
  // failure, or nullopt on success. A full drive is tested for space instead, and has not failed.
  [[nodiscard]] std::optional<std::string> self_test(std::uint64_t round);
  // Returns false if the label cannot be verified, or if none of the self-test's blocks can be read.
  [[nodiscard]] bool is_readable() noexcept;
  // Returns true if is_down() would run a self-test.
  [[nodiscard]] bool is_suspect() const noexcept { return suspect_; }
  // Returns true if an I/O has failed and the self-test now also fails on every test block.
  [[nodiscard]] bool is_down();
  // Reads or writes the test area continuously until `end`. Requires a card with several drives, because only
  // such a card reserves space for this test.
  void run_speed_test(FaultOp op, TimePoint end) noexcept;
  [[nodiscard]] IoTracker& tracker() noexcept { return tracker_; }

  // Totals since the drive was opened, excluding self-tests and speed tests.
  [[nodiscard]] std::uint64_t bytes_read() const noexcept { return bytes_read_; }
  [[nodiscard]] std::uint64_t bytes_written() const noexcept { return bytes_written_; }
  // Returns the sum of the bytes read and written, including self-tests and speed tests.
  [[nodiscard]] std::uint64_t bytes_transferred() const noexcept {
    return bytes_read_ + bytes_written_ + bytes_tested_;
  }

 private:
  void open(OpenOptions options);
  [[nodiscard]] std::uint64_t current_size() const;
  void open_test_descriptor(int access);
  [[nodiscard]] int uncached_fd() const noexcept { return test_fd_ ? test_fd_.get() : fd_.get(); }
  [[nodiscard]] bool read_label();
  [[nodiscard]] int verify_label() noexcept;
  [[nodiscard]] int rewrite_label(std::uint64_t watermark, const ClockMark& clock);
  template <typename Io>
  [[nodiscard]] int perform(FaultOp op, const std::optional<Fault>& fault, const Io& io) noexcept;
  [[nodiscard]] int transfer_all(FaultOp op, std::uint64_t offset, std::span<iovec> vectors) noexcept;
  void tear(std::uint64_t offset, std::vector<iovec>& vectors) noexcept;
  [[nodiscard]] int transfer_test_data(FaultOp op, std::uint64_t offset, std::span<std::byte> data) noexcept;
  [[nodiscard]] int test_space() noexcept;
  [[nodiscard]] std::optional<std::string> describe_failure(bool writing, int error) const;
  void count(FaultOp op, std::uint64_t bytes) noexcept;

  std::filesystem::path path_;
  UniqueFd fd_;
  UniqueFd test_fd_;  // opened with O_DIRECT; closed if the file system does not support direct I/O
  bool device_{false};
  bool direct_{false};
  bool sparse_{false};  // the volume has no fallocate()
  std::uint64_t size_{0};
  std::uint64_t id_{0};
  std::uint64_t forced_bytes_{0};
  std::optional<Superblock> label_;
  DeviceNode recorded_node_;

  Superblock layout_{};
  std::size_t position_{0};
  FaultInjector* faults_{nullptr};
  IoTracker tracker_;
  SharedBytes speed_test_buffer_;     // has the size of one stripe
  std::mutex self_test_mutex_;        // two tests of one block would overwrite each other's pattern
  std::atomic<bool> suspect_{false};  // I/O has failed since is_down() last found the drive working
  std::atomic<bool> label_in_doubt_{false};
  std::uint64_t watermark_{0};       // the latest number that raise_watermark() wrote
  ClockMark clock_;                  // as in the label; guarded by self_test_mutex_
  std::atomic<int> space_error_{0};  // ENOSPC or EDQUOT while the drive is full
  std::uint64_t bytes_synced_{0};  // bytes_written_ at the self-test's last sync; guarded by self_test_mutex_
  std::atomic<std::uint64_t> bytes_read_{0};
  std::atomic<std::uint64_t> bytes_written_{0};
  std::atomic<std::uint64_t> bytes_tested_{0};
};

}  // namespace akv::softcard
