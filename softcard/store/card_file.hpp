// Presents the log of a FileStore as one range of bytes, striped over the card's drives. The I/O is buffered
// or direct.
#pragma once

#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "drive/drive_queue.hpp"
#include "drive/stripes.hpp"
#include "softcard/store/aligned_buffer.hpp"
#include "softcard/store/drive_set.hpp"

namespace akv::softcard {

// Supports concurrent readers and a single writer. I/O that fails in a DriveQueue is retried with a blocking
// call, and only a failure of the retry counts as a drive error. All offsets are byte offsets as returned by
// Superblock::file_offset().
class CardFile {
 public:
  // Throws like open_drive_set().
  explicit CardFile(const CardFileSpec& spec);
  // Takes the result of read_only_set(), and supports only the blocking reads.
  explicit CardFile(DriveSet set);

  [[nodiscard]] const Superblock& superblock() const noexcept { return set_.layout; }
  [[nodiscard]] const DriveSet& drive_set() const noexcept { return set_; }
  // Returns false and sets errno on an I/O error or unexpected EOF.
  [[nodiscard]] bool read(std::uint64_t offset, std::span<std::byte> to) const noexcept;
  // Reads from an aligned `offset` into a new buffer. Returns null on an I/O error. Throws std::bad_alloc if
  // allocation fails or the read reports ENOMEM.
  [[nodiscard]] SharedBytes read_shared(std::uint64_t offset, std::size_t bytes) const;

  // Returns true if `op` may use a DriveQueue. Injected faults need blocking calls. Buffered writes also use
  // blocking calls, because they only copy data to the page cache.
  [[nodiscard]] bool can_queue(FaultOp op) const noexcept;
  [[nodiscard]] bool is_direct() const noexcept { return direct_; }
  // Returns true if gateways may read the drives directly. The result is false while a read fault is
  // injected, and after an I/O error until the drive's label has been verified again.
  [[nodiscard]] bool can_lend() const noexcept;
  // Returns the queue of the writer.
  [[nodiscard]] const DriveQueue& queue() const noexcept { return *queue_; }
  [[nodiscard]] DriveQueue& queue() noexcept { return *queue_; }
  // Returns a new queue for the card's drives. Throws std::system_error.
  [[nodiscard]] std::unique_ptr<DriveQueue> make_queue() const;

  // An asynchronous read or write, with one queue entry for each drive involved. The object must not be moved
  // or destroyed until all parts have completed.
  struct QueuedIo {
    struct Part {
      QueuedIo* owner{nullptr};
      DriveIo io;
      TimePoint started{};
    };
    FaultOp op{FaultOp::file_read};
    void* tag{nullptr};
    std::vector<Part> parts{};
    std::size_t pending{0};
    bool failed{false};
  };
  struct QueuedRead {
    SharedBytes blocks;
    QueuedIo io;
  };
  // Like read_shared(), but asynchronous, on the caller's queue. The data arrives in `read.blocks`, and `tag`
  // is stored in `read.io` for the caller. Returns false if the read could not be submitted.
  [[nodiscard]] bool start_read(DriveQueue& queue, std::uint64_t offset, std::size_t bytes, QueuedRead& read,
                                void* tag) const;
  // Processes one completion from a queue. Returns the QueuedIo if all of its parts have now completed, or
  // null otherwise.
  QueuedIo* on_completion(DriveQueue::Completion completion) const noexcept;

  struct RecordBuffers {
    std::span<const std::byte> head;
    std::span<const std::byte> body{};
    bool in_place{false};  // see has_record_layout()
  };
  // Writes at an aligned `offset`, leaving the rest of the last block undefined. Returns false on an I/O
  // error.
  [[nodiscard]] bool write(std::uint64_t offset, const RecordBuffers& record) noexcept;
  static constexpr std::size_t kMaxBatchRecords = 256;
  // Starts one write of up to kMaxBatchRecords consecutive records, each zero-padded to the alignment. Their
  // bodies must stay valid until finish_write().
  void start_write(std::uint64_t offset, std::span<const RecordBuffers> records) noexcept;
  // Collects the completions of the writer's queue, without waiting.
  void poll_queue() noexcept;
  // Returns true if the completion of the oldest started write has been collected.
  [[nodiscard]] bool write_ended() const noexcept { return writes_.front().io.pending == 0; }
  // Waits for the oldest started write. Returns false and sets errno on an I/O error, in which case any
  // subset of its records may have been written.
  [[nodiscard]] bool finish_write() noexcept;
  // Waits until no I/O is in flight in the writer's queue.
  //
  // The writer calls this before any blocking call. If the blocking call hung on one drive, the writer could
  // not collect the completions of the other drives, and those drives would also be reported as hung.
  void await_queue() noexcept;
  // Writes `blocks`, whose offset, size and address must be aligned as for read_shared(). Returns false on an
  // I/O error. Thread-safe.
  [[nodiscard]] bool overwrite(std::uint64_t offset, std::span<const std::byte> blocks) const noexcept;
  // Makes parts of a segment read as zeros. Returns false and sets errno on an I/O error. Throws
  // std::bad_alloc.
  [[nodiscard]] bool zero(std::uint32_t segment, std::span<const Extent> extents) const;
  // Writes `mark` to the labels. Returns false and sets errno on an I/O error. Only the writer may call this.
  [[nodiscard]] bool record_clock(const ClockMark& mark) noexcept;
  // Makes all finished writes durable. Returns false and sets errno on an I/O error. Thread-safe.
  [[nodiscard]] bool sync() const noexcept;

  // Returns true if Drive::is_readable() is true for every drive.
  [[nodiscard]] bool is_readable() const noexcept;
  // Returns true if any drive has failed completely. Performs no I/O unless a drive has had an error.
  // Only the writer may call this.
  [[nodiscard]] bool is_down();
  // Returns true if any drive is full. Performs no I/O.
  [[nodiscard]] bool is_full() const noexcept;
  // Returns bytes_per_drive_write() for the card's drives.
  [[nodiscard]] std::uint64_t disk_bytes() const noexcept { return disk_bytes_; }

  // Returns the total bytes requested through read() and read_shared().
  [[nodiscard]] std::uint64_t bytes_read() const noexcept { return bytes_read_; }
  // Returns the bytes written to all drives since they were opened, excluding self-tests and speed tests.
  [[nodiscard]] std::uint64_t bytes_written() const noexcept;

 private:
  struct Write {
    std::uint64_t offset{0};
    std::vector<iovec> vectors{};
    SharedBytes bounce{};  // aligned copies for O_DIRECT
    QueuedIo io{.op = FaultOp::file_write};
    std::optional<int> error{};  // an errno value or 0, if the write did not go through the queue
  };

  // These three methods return an errno value, or 0 on success.
  [[nodiscard]] int read_parts(std::uint64_t offset, std::span<std::byte> to) const;
  [[nodiscard]] int write_parts(std::uint64_t offset, std::span<const iovec> vectors) noexcept;
  [[nodiscard]] int write_together(std::uint64_t offset, std::span<const iovec> vectors) const noexcept;
  [[nodiscard]] bool submit(DriveQueue& queue, std::uint64_t offset, std::span<const iovec> vectors,
                            QueuedIo& io) const;
  [[nodiscard]] Write gather(std::uint64_t offset, std::span<const RecordBuffers> records) const;

  const DriveSet set_;
  const std::uint64_t disk_bytes_;
  const bool direct_;
  FaultInjector* const faults_;
  std::unique_ptr<DriveQueue> queue_;  // null for a read-only set
  std::deque<Write> writes_;           // started and not finished, oldest first
  mutable std::atomic<std::uint64_t> bytes_read_{0};
};

}  // namespace akv::softcard
