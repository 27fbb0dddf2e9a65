// The backing file or block device of a FileStore: locking, formatting, and buffered or direct I/O.
#pragma once

#include <sys/uio.h>

#include <atomic>
#include <cstdint>
#include <filesystem>
#include <optional>
#include <span>
#include <string>

#include "base/unique_fd.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/common/value.hpp"
#include "softcard/store/drive_health.hpp"
#include "softcard/store/file_format.hpp"

namespace akv::softcard {

struct CardFileSpec {
  std::filesystem::path path;
  std::string serial;
  std::uint64_t capacity{0};         // bytes
  std::uint32_t max_value_bytes{0};  // reduced if the capacity is too small for it
  std::uint64_t max_keys{0};         // 0 selects default_max_keys()
  bool direct{false};                // use O_DIRECT
  FaultInjector* faults{nullptr};    // optional, for file_read and file_write faults
};

// Supports concurrent readers and a single writer.
class CardFile {
 public:
  // Opens the file, or creates and preallocates it with mode 0600. Throws std::runtime_error if it is in use
  // or does not match `spec`, and std::system_error on I/O errors.
  explicit CardFile(const CardFileSpec& spec);

  [[nodiscard]] const Superblock& superblock() const noexcept { return superblock_; }
  [[nodiscard]] std::uint64_t segment_offset(std::uint32_t segment) const noexcept {
    return kSuperblockBytes + segment * superblock_.segment_bytes;
  }
  // Returns false and sets errno on an I/O error or unexpected EOF.
  [[nodiscard]] bool read(std::uint64_t offset, std::span<std::byte> to) const noexcept;
  // Reads from an aligned `offset` into a new buffer. Returns null on an I/O error. Throws std::bad_alloc if
  // allocation fails or the read reports ENOMEM.
  [[nodiscard]] SharedBytes read_shared(std::uint64_t offset, std::size_t bytes) const;
  // Writes `head` and `body` at an aligned `offset`, leaving the rest of the last block undefined. Returns
  // false on an I/O error.
  [[nodiscard]] bool write(std::uint64_t offset, std::span<const std::byte> head,
                           std::span<const std::byte> body = {}) noexcept;
  struct RecordBuffers {
    std::span<const std::byte> head;
    std::span<const std::byte> body;
  };
  static constexpr std::size_t kMaxBatchRecords = 256;
  // Writes up to kMaxBatchRecords consecutive records, each zero-padded to the alignment, in one call.
  // Returns false on an I/O error, in which case any subset may have been written.
  [[nodiscard]] bool write_batch(std::uint64_t offset, std::span<const RecordBuffers> records) noexcept;
  // Overwrites an unaligned range within one 4,096-byte block.
  [[nodiscard]] bool patch(std::uint64_t offset, std::span<const std::byte> bytes) noexcept;
  // Throws std::system_error.
  void sync() const;

  // Writes one of the test blocks and reads it back, past the page cache where the file system allows it.
  // Returns the failure, if any. May run concurrently with all other I/O.
  [[nodiscard]] std::optional<std::string> self_test(std::uint64_t round) const;
  // Returns false if even a test block cannot be read.
  [[nodiscard]] bool is_readable() const noexcept;
  [[nodiscard]] IoTracker& tracker() const noexcept { return tracker_; }

  [[nodiscard]] std::uint64_t bytes_read() const noexcept { return bytes_read_; }

 private:
  void open(const CardFileSpec& spec);
  [[nodiscard]] std::uint64_t size_of(const CardFileSpec& spec);
  void load(const CardFileSpec& spec, std::uint64_t size);
  void create(const CardFileSpec& spec, std::uint64_t size);
  void validate(const CardFileSpec& spec, std::uint64_t size) const;
  [[nodiscard]] bool is_blank(std::uint64_t size) const;
  [[nodiscard]] std::uint64_t total_bytes() const noexcept {
    return segment_offset(superblock_.segments) + kTestBlocks * kDirectAlign;
  }
  [[nodiscard]] std::optional<Fault> take_fault(FaultOp op) const noexcept;
  [[nodiscard]] bool transfer_test_block(FaultOp op, std::uint64_t round, void* block) const noexcept;
  template <typename Io>
  [[nodiscard]] bool perform(FaultOp op, const std::optional<Fault>& fault, const Io& io) const noexcept;
  [[nodiscard]] bool read_raw(std::uint64_t offset, std::span<std::byte> to) const noexcept;
  [[nodiscard]] bool write_raw(std::uint64_t offset, std::span<const std::byte> head,
                               std::span<const std::byte> body) noexcept;
  [[nodiscard]] bool write_records(std::uint64_t offset, std::span<const RecordBuffers> records) noexcept;
  [[nodiscard]] bool write_bounced(std::uint64_t offset, std::span<const RecordBuffers> records) noexcept;
  [[nodiscard]] bool write_vectors(std::uint64_t offset, std::span<iovec> vectors) noexcept;

  UniqueFd fd_;
  UniqueFd test_fd_;  // with O_DIRECT; closed if the file system has none
  mutable IoTracker tracker_;
  bool direct_{false};
  bool device_{false};
  FaultInjector* faults_{nullptr};
  Superblock superblock_{};
  SharedBytes bounce_;  // aligned buffer for O_DIRECT writes
  std::size_t bounce_bytes_{0};
  mutable std::atomic<std::uint64_t> bytes_read_{0};
};

// Computes the segment size and count. Throws std::runtime_error if the capacity is too small.
[[nodiscard]] Superblock plan_layout(const CardFileSpec& spec);

// Returns the default index limit: one key per 16 KiB of capacity, and at least 65,536.
[[nodiscard]] std::uint64_t default_max_keys(std::uint64_t capacity) noexcept;

// Allocates an uninitialized buffer aligned and sized for O_DIRECT. Throws std::bad_alloc.
[[nodiscard]] SharedBytes allocate_aligned(std::size_t bytes);
// Returns the memory that allocate_aligned(bytes) consumes.
[[nodiscard]] constexpr std::size_t aligned_allocation_bytes(std::size_t bytes) noexcept {
  return round_up(bytes, kDirectAlign) + kDirectAlign;
}

}  // namespace akv::softcard
