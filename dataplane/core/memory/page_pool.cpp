#include "memory/page_pool.hpp"

#include <sched.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <bit>
#include <system_error>
#include <thread>
#include <utility>

#include "base/process_memory.hpp"

namespace akv::memory {
namespace {

constexpr std::size_t kMinMappingBytes = std::size_t{256} << 20U;
// Starting a thread takes about as long as faulting in one huge page.
constexpr std::size_t kPagesPerThread = 8;
constexpr std::uint32_t kAllBlocks = ~std::uint32_t{0};
static_assert(std::popcount(kAllBlocks) == kBlocksPerHugePage);

struct Run {
  std::size_t first{0};
  std::size_t length{0};
};

Run longest_run(std::uint32_t blocks) noexcept {
  Run run;
  for (; blocks != 0; blocks &= blocks >> 1U) {
    run.first = static_cast<std::size_t>(std::countr_zero(blocks));
    ++run.length;
  }
  return run;
}

Extent extent_of(std::byte* page, Run run) noexcept {
  return {page + run.first * kBlockBytes, run.length * kBlockBytes};
}

std::uint32_t blocks_of(const PagePool::Piece& piece) noexcept {
  const auto first = static_cast<std::size_t>(piece.bytes.data() - piece.page->start) / kBlockBytes;
  return kAllBlocks >> (kBlocksPerHugePage - piece.bytes.size() / kBlockBytes) << first;
}

std::uint64_t bytes_of(std::uint32_t blocks) noexcept {
  return static_cast<std::uint64_t>(std::popcount(blocks)) * kBlockBytes;
}

std::size_t usable_cores() noexcept {
  cpu_set_t cores{};
  ::sched_getaffinity(::getpid(), sizeof cores, &cores);
  return static_cast<std::size_t>(CPU_COUNT(&cores));
}

}  // namespace

// A single block of a value keeps grow() from reusing a draining huge page, so an aged pool may map up to
// kBlocksPerHugePage times the memory that it holds. Each mapping therefore adds a fixed fraction, which
// makes the number of mappings logarithmic in the pool's size.
std::size_t next_mapping_bytes(std::size_t mapped_bytes) noexcept {
  const std::size_t huge_pages = mapped_bytes / kHugePageBytes / kBlocksPerHugePage;
  return std::max(kMinMappingBytes, huge_pages * kHugePageBytes);
}

PagePool::~PagePool() {
  exclude_from_heap(-static_cast<std::int64_t>(ready_bytes()));
  for (const Extent mapping : mappings_)
    ::munmap(mapping.data(), mapping.size());
}

std::vector<PagePool::Piece> PagePool::take(std::size_t bytes) {
  std::vector<Piece> pieces;
  const std::lock_guard lock(mutex_);
  if (ready_bytes_ < bytes) return pieces;
  for (std::size_t missing = bytes / kBlockBytes; missing != 0;) {
    const auto page = best_fit(missing).begin();
    Run run = longest_run(page->free);
    run.length = std::min(run.length, missing);
    missing -= run.length;
    used_bytes_ += run.length * kBlockBytes;
    const Blocks blocks = blocks_of(pieces.emplace_back(Piece{extent_of(page->start, run), page}));
    update(page, {.busy = page->busy | blocks, .free = page->free & ~blocks});
  }
  return pieces;
}

void PagePool::give_back(std::span<const Piece> pieces) {
  for (const Piece& piece : pieces)
    set_free(piece, /*held_value=*/true);
}

bool PagePool::drop_reclaimed_run() {
  std::unique_lock lock(mutex_);
  if (ready_bytes_ == 0) return false;
  const auto page = best_fit(kBlocksPerHugePage).begin();
  const Extent run = extent_of(page->start, longest_run(page->free));
  lock.unlock();
  if (is_resident(run)) return false;
  lock.lock();
  update(page, {.busy = page->busy, .free = page->free, .is_draining = true});
  return true;
}

bool PagePool::grow(std::uint64_t bytes) {
  const std::size_t count = std::min<std::uint64_t>(bytes / kHugePageBytes, pages_per_call());
  std::vector<Piece> pieces;
  while (pieces.size() < count) {
    std::unique_lock lock(mutex_);
    if (cold_.empty() && untouched_.empty()) {
      lock.unlock();
      if (add_mapping()) continue;
      break;
    }
    if (cold_.empty()) {
      cold_.push_back({.start = untouched_.data()});
      untouched_ = untouched_.subspan(kHugePageBytes);
    }
    const auto page = cold_.begin();
    update(page, {.busy = kAllBlocks});
    pieces.push_back({{page->start, kHugePageBytes}, page});
  }
  // No fault is running during these two loops, so they delay neither the faults nor the lookups.
  for (const Piece& piece : pieces)
    allow_huge_pages(piece.bytes, true);
  in_parallel(pieces, fault_in);
  for (const Piece& piece : pieces)
    allow_huge_pages(piece.bytes, false);
  exclude_from_heap(static_cast<std::int64_t>(pieces.size() * kHugePageBytes));
  for (const Piece& piece : pieces) {
    const std::lock_guard lock(mutex_);
    update(piece.page, {.free = kAllBlocks});
  }
  return !pieces.empty();
}

// The longest runs go first, so that as few huge pages as possible have to drain.
bool PagePool::shrink(std::uint64_t bytes) {
  std::vector<Piece> pieces;
  std::vector<Piece> unerased;
  while (pieces.size() < pages_per_call()) {
    const std::lock_guard lock(mutex_);
    if (to_release_.empty()) {
      if (bytes == 0 || ready_bytes_ == 0) break;
      const auto page = best_fit(kBlocksPerHugePage).begin();
      bytes -= std::min(bytes, bytes_of(page->free));
      update(page, {.busy = page->busy, .free = page->free, .is_draining = true});
    }
    const auto page = to_release_.begin();
    const Extent run = extent_of(page->start, longest_run(page->free));
    const Blocks blocks = blocks_of(pieces.emplace_back(Piece{run, page}));
    update(page, {.busy = page->busy | blocks, .free = page->free & ~blocks, .is_draining = true});
    if ((page->unerased & blocks) != 0) unerased.push_back(pieces.back());
  }
  in_parallel(unerased, erase_pages);  // The kernel zeroes a page only when it hands the page out again.
  in_parallel(pieces, release_pages);
  for (const Piece& piece : pieces) {
    exclude_from_heap(-static_cast<std::int64_t>(piece.bytes.size()));
    const std::lock_guard lock(mutex_);
    const HugePage& page = *piece.page;
    update(piece.page, {.busy = page.busy & ~blocks_of(piece), .free = page.free, .is_draining = true});
  }
  return !pieces.empty();
}

bool PagePool::erase() {
  if (!erases_) return false;
  std::vector<Piece> pieces;
  std::size_t pages = 0;
  for (; pages < pages_per_call(); ++pages) {
    const std::lock_guard lock(mutex_);
    if (to_erase_.empty()) break;
    const auto page = to_erase_.front();
    to_erase_.pop_front();
    const Blocks blocks = std::exchange(page->unerased, 0) & page->free;
    for (Blocks left = blocks; left != 0; left &= ~blocks_of(pieces.back()))
      pieces.push_back({extent_of(page->start, longest_run(left)), page});
    update(page,
           {.busy = page->busy | blocks, .free = page->free & ~blocks, .is_draining = page->is_draining});
  }
  in_parallel(pieces, erase_pages);
  for (const Piece& piece : pieces)
    set_free(piece, /*held_value=*/false);
  return pages != 0;
}

void PagePool::set_free(const Piece& piece, bool held_value) {
  const bool is_reclaimed = !is_resident(piece.bytes);
  const Blocks blocks = blocks_of(piece);
  const std::lock_guard lock(mutex_);
  HugePage& page = *piece.page;
  if (held_value) used_bytes_ -= piece.bytes.size();
  if (held_value && erases_) {
    if (page.unerased == 0) to_erase_.push_back(piece.page);
    page.unerased |= blocks;
  }
  update(piece.page, {.busy = page.busy & ~blocks,
                      .free = page.free | blocks,
                      .is_draining = page.is_draining || is_reclaimed});
}

PagePool::HugePages& PagePool::list_of(const HugePage& page) noexcept {
  if (page.free == 0 && page.busy == 0) return cold_;
  if (page.free != 0 && page.is_draining) return to_release_;
  return by_ready_run_[longest_run(page.free).length];
}

PagePool::HugePages& PagePool::best_fit(std::size_t blocks) noexcept {
  std::size_t best = 0;
  for (std::size_t length = 1; length <= kBlocksPerHugePage && best < blocks; ++length) {
    if (!by_ready_run_[length].empty()) best = length;
  }
  return by_ready_run_[best];
}

// Leaves `start` alone, which is read without the lock.
void PagePool::update(HugePages::iterator page, HugePage state) noexcept {
  const auto ready = [](const HugePage& each) { return each.is_draining ? 0 : bytes_of(each.free); };
  HugePages& target = list_of(state);
  target.splice(target.end(), list_of(*page), page);
  ready_bytes_ += ready(state) - ready(*page);
  held_bytes_ = used_bytes_ + ready_bytes_;
  page->busy = state.busy;
  page->free = state.free;
  page->is_draining = state.is_draining;
}

// Returns false if the process may map no more memory.
bool PagePool::add_mapping() {
  try {
    untouched_ = map_pages(next_mapping_bytes(mapped_bytes_));
  } catch (const std::system_error&) {
    return false;
  }
  numa_.interleave(untouched_);
  mappings_.push_back(untouched_);
  mapped_bytes_ += untouched_.size();
  return true;
}

std::size_t PagePool::pages_per_call() const noexcept {
  return threads_ * kPagesPerThread;
}

// The further behind the caller is, the more pieces it brings, and the more threads work on them.
void PagePool::in_parallel(std::span<const Piece> pieces, void (*work)(Extent)) {
  if (pieces.empty()) return;
  std::atomic<std::size_t> next{0};
  const auto take_turns = [&] {
    numa_.place_thread();
    for (std::size_t index = next++; index < pieces.size(); index = next++)
      work(pieces[index].bytes);
  };
  const std::size_t wanted = std::min(pieces.size() / kPagesPerThread, usable_cores());
  std::vector<std::jthread> helpers;
  try {
    while (helpers.size() + 1 < wanted)
      helpers.emplace_back(take_turns);
  } catch (const std::system_error&) {
    // The process may start no more threads, so the others do the work.
  }
  take_turns();
}

}  // namespace akv::memory
