// The memory tier's allocator, whose pages are faulted in before they are needed.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <list>
#include <mutex>
#include <span>
#include <vector>

#include "base/huge_pages.hpp"
#include "memory/numa.hpp"
#include "memory/pages.hpp"

namespace akv::memory {

// The unit of allocation. It bounds the number of values, whose index is ordinary heap memory, and is a
// multiple of every architecture's page size.
inline constexpr std::size_t kBlockBytes = std::size_t{64} << 10U;
inline constexpr std::size_t kBlocksPerHugePage = kHugePageBytes / kBlockBytes;

// Returns the size of the next mapping of a pool that has mapped `mapped_bytes`. The sizes grow, because a
// process may have only 65,530 mappings by default (vm.max_map_count).
[[nodiscard]] std::size_t next_mapping_bytes(std::size_t mapped_bytes) noexcept;

// Divides its mappings into huge pages, and keeps those in lists by their longest run of ready blocks, so no
// operation's cost depends on the pool's size. A ready block is free and faulted in.
//
// A huge page drains once the kernel or shrink() has taken a part of it. Its blocks are then released instead
// of reused, and only when all are gone is it faulted in again. An earlier fault would give zeroed pages to
// values that the kernel has reclaimed, and is_resident() could no longer detect their loss.
//
// A pool that erases zeroes freed blocks in erase(), or before it releases them. They stay ready meanwhile,
// so no fill waits for that, but the owner of new blocks must overwrite all of their bytes.
//
// Thread-safe, but only one thread may call grow(), shrink() and erase().
class PagePool {
  using Blocks = std::uint32_t;  // one bit for each block of a huge page
  struct HugePage {
    std::byte* start{nullptr};
    Blocks busy{0};  // blocks of values, and blocks that are being faulted in or released
    Blocks free{0};  // the other blocks that may have pages
    bool is_draining{false};
    Blocks unerased{0};  // freed since erase() last saw this page, even if taken again
  };
  using HugePages = std::list<HugePage>;

 public:
  // Adjacent blocks of one huge page.
  struct Piece {
    Extent bytes;
    HugePages::iterator page;
  };

  // grow(), shrink() and erase() use up to `threads` threads, which exist only during the call.
  explicit PagePool(std::size_t threads = 1, bool erases = false) : erases_(erases), threads_(threads) {}
  ~PagePool();
  PagePool(const PagePool&) = delete;
  PagePool& operator=(const PagePool&) = delete;

  // Takes ready blocks for `bytes`, which is a multiple of kBlockBytes. Returns nothing if too few are ready.
  [[nodiscard]] std::vector<Piece> take(std::size_t bytes);
  // Frees the result of take().
  void give_back(std::span<const Piece> pieces);
  // Checks the longest run of ready blocks. Returns true if the kernel had reclaimed it.
  [[nodiscard]] bool drop_reclaimed_run();

  // One call of these three methods moves a bounded amount, and returns false if it moved nothing.
  // Makes whole huge pages ready, up to `bytes`.
  bool grow(std::uint64_t bytes);
  // Releases the free blocks of draining huge pages, and `bytes` of ready blocks.
  bool shrink(std::uint64_t bytes);
  // Zeroes the blocks that were freed first.
  bool erase();

  [[nodiscard]] bool erases() const noexcept { return erases_; }
  [[nodiscard]] std::uint64_t used_bytes() const noexcept { return used_bytes_; }
  [[nodiscard]] std::uint64_t ready_bytes() const noexcept { return ready_bytes_; }
  // Returns the sum of both, which separate reads would get wrong during a take() or a give_back().
  [[nodiscard]] std::uint64_t held_bytes() const noexcept { return held_bytes_; }

 private:
  // These methods require mutex_.
  [[nodiscard]] HugePages& list_of(const HugePage& page) noexcept;
  // Returns the shortest runs that have `blocks`, or else the longest. Requires ready_bytes() > 0.
  [[nodiscard]] HugePages& best_fit(std::size_t blocks) noexcept;
  void update(HugePages::iterator page, HugePage state) noexcept;

  void set_free(const Piece& piece, bool held_value);
  [[nodiscard]] bool add_mapping();
  [[nodiscard]] std::size_t pages_per_call() const noexcept;
  void in_parallel(std::span<const Piece> pieces, void (*work)(Extent));

  const bool erases_;

  // Only grow(), shrink() and erase() use these members, so they need no lock.
  std::size_t threads_;
  NumaPlacement numa_;
  std::vector<Extent> mappings_;
  std::size_t mapped_bytes_{0};
  Extent untouched_;  // the rest of the last mapping, which is in no list yet

  std::mutex mutex_;
  std::array<HugePages, kBlocksPerHugePage + 1> by_ready_run_;
  HugePages to_release_;                      // draining, with free blocks
  HugePages cold_;                            // without any pages
  std::deque<HugePages::iterator> to_erase_;  // each page with `unerased` blocks, once
  std::atomic<std::uint64_t> used_bytes_{0};
  std::atomic<std::uint64_t> ready_bytes_{0};
  std::atomic<std::uint64_t> held_bytes_{0};
};

}  // namespace akv::memory
