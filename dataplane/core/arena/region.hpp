// Memory that the gateway shares with a client.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>

#include "arena/budget.hpp"
#include "arena/lease.hpp"
#include "base/dma_memory.hpp"
#include "base/guarded_memory.hpp"
#include "base/huge_pages.hpp"
#include "base/shared_location.hpp"
#include "base/unique_fd.hpp"

namespace akv::arena {

struct RegionError {
  std::string text;
  bool out_of_resources{false};  // if false, the file or the range is unsuitable
};

// The hugepage size is requested explicitly, because the default can be 512 MiB on aarch64. Hugepages of 2
// MiB are available with every base page size.

// Creates a memfd that cannot be resized. Throws RegionError.
[[nodiscard]] UniqueFd make_sealed_memfd(std::uint64_t bytes);
// Like make_sealed_memfd(), but backed by hugepages, which are allocated immediately. `bytes` must be a
// multiple of kHugePageBytes.
[[nodiscard]] UniqueFd make_hugepage_memfd(std::uint64_t bytes);

// The resources of a Region whose release can block.
struct MappedFile {
  MappedFile(Reservation held, int fd, std::uint64_t first, std::size_t bytes);

  Reservation slot;
  GuardedMapping mapping;
  std::uint64_t offset;  // of the mapping in the file
  UniqueFd read_only;    // for local writes; empty if the file could not be opened again
};

// A shared mapping of a memfd or of a file on tmpfs or hugetlbfs. The client may truncate the file at any
// time, after which the region is broken(). The mapping is registered with the RDMA devices in use.
// Thread-safe.
class Region {
 public:
  // Maps reservation.bytes() bytes of `fd` from `offset`, which must be a multiple of the file's page size.
  // The caller may close `fd` afterwards. `slot` counts against the limit on mappings until the file is
  // unmapped. `pages` accounts for hugepages or page tables until the region is destroyed. Throws RegionError
  // if the file cannot be mapped or `slot` is empty.
  Region(std::shared_ptr<Lease> lease, std::uint16_t number, int fd, std::uint64_t offset,
         Reservation reservation, Reservation slot, Reservation pages = {});

  // The region's number in the wire protocol.
  [[nodiscard]] std::uint16_t number() const noexcept { return number_; }
  // Returns `length` bytes at `offset` from the region's start, or nullopt if they are out of bounds. The
  // span is valid as long as the region. The client can change its contents at any time.
  [[nodiscard]] std::optional<std::span<std::byte>> find(std::uint64_t offset,
                                                         std::uint32_t length) const noexcept;
  // Returns the location of `bytes`, which must be part of a result of find(). The descriptor is valid as
  // long as the region. Returns nullopt if this process has no permission to open the file read-only.
  [[nodiscard]] std::optional<SharedLocation> locate(std::span<const std::byte> bytes) const noexcept;
  [[nodiscard]] bool broken() const noexcept { return file_->mapping.broken(); }
  [[nodiscard]] Lease& lease() const noexcept { return *lease_; }
  // Unmaps the file in the background, after which the region is broken(). Call this method when the session
  // has closed but a read from a drive may hang forever: the kernel then keeps only the pages of that read.
  // Later calls do nothing.
  void discard();

 private:
  std::shared_ptr<Lease> lease_;
  std::uint16_t number_;
  Reservation reservation_;
  Reservation pages_;  // an arena's hugepages, or a registered region's page tables
  std::shared_ptr<MappedFile> file_;
  DmaMemory dma_;
  std::atomic<bool> discarded_{false};
};

// Returns the size of the page tables that the kernel charges to this process for mapping `bytes` of a
// client's memory in ordinary pages.
[[nodiscard]] std::uint64_t page_table_bytes(std::uint64_t bytes) noexcept;

}  // namespace akv::arena
