// The backing file or block device of a FileStore: locking, formatting, and buffered or direct I/O.
#pragma once

#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/unique_fd.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/common/value.hpp"
#include "softcard/store/card_layout.hpp"
#include "softcard/store/drive_health.hpp"
#include "softcard/store/file_format.hpp"
#include "softcard/store/io_ring.hpp"

namespace akv::softcard {

// Supports concurrent readers and a single writer. I/O that fails in a ring is repeated with a blocking call,
// and only that call counts against the drive.
class CardFile {
 public:
  // Opens the file, or creates and preallocates it with mode 0600. A file with the serial of `spec` is
  // resized or formatted again as needed. Throws std::runtime_error if it is in use or holds other data, and
  // std::system_error on I/O errors.
  explicit CardFile(const CardFileSpec& spec);

  [[nodiscard]] const Superblock& superblock() const noexcept { return superblock_; }
  // Returns false and sets errno on an I/O error or unexpected EOF.
  [[nodiscard]] bool read(std::uint64_t offset, std::span<std::byte> to) const noexcept;
  // Reads from an aligned `offset` into a new buffer. Returns null on an I/O error. Throws std::bad_alloc if
  // allocation fails or the read reports ENOMEM.
  [[nodiscard]] SharedBytes read_shared(std::uint64_t offset, std::size_t bytes) const;

  // Returns true if `op` may use a ring. Injected faults need blocking calls, and so do buffered writes,
  // which only copy.
  [[nodiscard]] bool can_queue(FaultOp op) const noexcept;
  // Returns the ring of the writer, or null if io_uring is unavailable.
  [[nodiscard]] const IoRing* ring() const noexcept { return ring_.get(); }

  struct QueuedRead {
    SharedBytes blocks;
    iovec vector{};
    TimePoint started{};
  };
  // Like read_shared(), but through the caller's ring. Returns false if the ring did not take the read.
  [[nodiscard]] bool start_read(IoRing& ring, std::uint64_t offset, std::size_t bytes, QueuedRead& read,
                                void* tag) const;
  // Takes the ring's result. Returns true if all bytes were read.
  [[nodiscard]] bool finish_read(const QueuedRead& read, int result) const noexcept;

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
  [[nodiscard]] std::size_t started_writes() const noexcept { return writes_.size(); }
  // Returns true if the oldest started write has ended.
  [[nodiscard]] bool write_ended() noexcept;
  // Waits for the oldest started write. Returns false and sets errno on an I/O error, in which case any
  // subset of its records may have been written.
  [[nodiscard]] bool finish_write() noexcept;
  // Overwrites an unaligned range within one 4,096-byte block.
  [[nodiscard]] bool patch(std::uint64_t offset, std::span<const std::byte> bytes) noexcept;
  // Makes all finished writes durable. Returns false and sets errno on an I/O error. Thread-safe.
  [[nodiscard]] bool sync() const noexcept;

  // Writes one of the test blocks and reads it back, past the page cache where the file system allows it.
  // Returns the failure, if any. May run concurrently with all other I/O.
  [[nodiscard]] std::optional<std::string> self_test(std::uint64_t round) const;
  // Returns false if even a test block cannot be read.
  [[nodiscard]] bool is_readable() const noexcept;
  [[nodiscard]] IoTracker& tracker() const noexcept { return tracker_; }

  // Totals since the file was opened, without the self-test.
  [[nodiscard]] std::uint64_t bytes_read() const noexcept { return bytes_read_; }
  [[nodiscard]] std::uint64_t bytes_written() const noexcept { return bytes_written_; }

 private:
  struct Write {
    std::uint64_t offset{0};
    std::size_t bytes{0};
    std::vector<iovec> vectors{};
    SharedBytes bounce{};  // aligned copies for O_DIRECT
    TimePoint started{};
    std::optional<int> error{};  // an errno value or 0, once the write has ended
  };

  void open(const CardFileSpec& spec);
  [[nodiscard]] std::uint64_t size_of(const CardFileSpec& spec);
  void load(const CardFileSpec& spec, std::uint64_t size);
  void adopt(const Superblock& found, CardFileSpec spec, std::uint64_t size);
  [[nodiscard]] std::uint64_t available_capacity(const Superblock& found, const CardFileSpec& spec,
                                                 std::uint64_t owned, std::uint64_t size);
  void release_tail(std::uint64_t owned, std::uint64_t size);
  void format(const CardFileSpec& spec, std::uint64_t size);
  [[nodiscard]] int preallocate(std::uint64_t bytes, std::uint64_t size) noexcept;
  void write_superblock(const CardFileSpec& spec);
  [[nodiscard]] bool is_blank(std::uint64_t begin, std::uint64_t end) const;
  [[nodiscard]] std::optional<Fault> take_fault(FaultOp op) const noexcept;
  [[nodiscard]] bool transfer_test_block(FaultOp op, std::uint64_t round, void* block) const noexcept;
  template <typename Io>
  [[nodiscard]] bool perform(FaultOp op, const std::optional<Fault>& fault, const Io& io) const noexcept;
  [[nodiscard]] bool read_raw(std::uint64_t offset, std::span<std::byte> to) const noexcept;
  [[nodiscard]] bool write_raw(std::uint64_t offset, const RecordBuffers& record) noexcept;
  [[nodiscard]] Write gather(std::uint64_t offset, std::span<const RecordBuffers> records) const;
  void write_blocking(Write& write, const std::optional<Fault>& fault) noexcept;
  void on_written(IoRing::Completion completion) noexcept;
  [[nodiscard]] bool write_vectors(std::uint64_t offset, std::span<iovec> vectors) noexcept;

  UniqueFd fd_;
  UniqueFd test_fd_;  // with O_DIRECT; closed if the file system has none
  mutable IoTracker tracker_;
  bool direct_{false};
  bool device_{false};
  FaultInjector* faults_{nullptr};
  Superblock superblock_{};
  std::unique_ptr<IoRing> ring_{IoRing::create()};
  std::deque<Write> writes_;  // started and not finished, oldest first
  mutable std::atomic<std::uint64_t> bytes_read_{0};
  std::atomic<std::uint64_t> bytes_written_{0};
};

// Allocates an uninitialized buffer aligned and sized for O_DIRECT. Throws std::bad_alloc.
[[nodiscard]] SharedBytes allocate_aligned(std::size_t bytes);
// Returns true if the value lies in a buffer from allocate_aligned(), after room for a RecordHeader. O_DIRECT
// can then write its record without a copy.
[[nodiscard]] bool has_record_layout(const Value& value) noexcept;
// Returns the memory that allocate_aligned(bytes) consumes.
[[nodiscard]] constexpr std::size_t aligned_allocation_bytes(std::size_t bytes) noexcept {
  return round_up(bytes, kDirectAlign) + kDirectAlign;
}

}  // namespace akv::softcard
