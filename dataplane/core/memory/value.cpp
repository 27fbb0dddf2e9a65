#include "memory/value.hpp"

#include <algorithm>
#include <cstring>
#include <thread>
#include <utility>

#include "base/crc32c.hpp"

namespace akv::memory {
namespace {

// A core copies only as fast as it has cache misses in flight. With small slices and prefetches, the next
// misses overlap with a slice's copy and checksum, which is up to 60 % faster than large slices on a Xeon.
constexpr std::size_t kSliceBytes = 1024;
constexpr std::size_t kPrefetchDistance = 2048;
constexpr std::size_t kCacheLineBytes = 64;
constexpr std::uint32_t kErased = 1U << 31U;

enum class Checksum : std::uint8_t { none, of_source, of_target };

// `source` and `target` have equal sizes.
void copy(std::span<const std::byte> source, std::span<std::byte> target, Checksum checksum,
          Crc32c& crc) noexcept {
  const auto add_to_checksum = [&](std::size_t start, std::size_t size) {
    if (checksum == Checksum::of_source) crc.update_cached(source.subspan(start, size));
    if (checksum == Checksum::of_target) crc.update_cached(target.subspan(start, size));
  };
  std::size_t start = 0;
  for (; start + kSliceBytes + kPrefetchDistance <= source.size(); start += kSliceBytes) {
    // GCC would turn one memcpy() of the slice into a string instruction, which is slow to start.
    for (std::size_t line = start; line < start + kSliceBytes; line += kCacheLineBytes) {
      __builtin_prefetch(&source[line + kPrefetchDistance]);
      __builtin_prefetch(&target[line + kPrefetchDistance]);
      std::memcpy(&target[line], &source[line], kCacheLineBytes);
    }
    add_to_checksum(start, kSliceBytes);
  }
  std::ranges::copy(source.subspan(start), target.subspan(start).begin());
  add_to_checksum(start, source.size() - start);
}

// Calls `visit` with each piece of the first `bytes` of a value, and with the piece's offset in the value.
template <typename Visitor>
void for_each_piece(std::span<const PagePool::Piece> pieces, std::size_t bytes, Visitor visit) {
  std::size_t offset = 0;
  for (const PagePool::Piece& piece : pieces) {
    const Extent used = piece.bytes.first(std::min(piece.bytes.size(), bytes - offset));
    visit(used, offset);
    offset += used.size();
  }
}

}  // namespace

Value::Value(PagePool& pool, std::vector<PagePool::Piece> pieces) noexcept
    : pool_(pool), pieces_(std::move(pieces)) {}

Value::~Value() {
  pool_.give_back(pieces_);
}

void Value::write(std::span<const std::byte> bytes) noexcept {
  Crc32c unused;
  for_each_piece(pieces_, bytes.size(), [&](Extent piece, std::size_t offset) {
    copy(bytes.subspan(offset, piece.size()), piece, Checksum::none, unused);
  });
  finish_write(bytes.size());
}

// The checksum must come from the source, because the kernel may zero a slice right after the copy.
std::uint32_t Value::write_and_checksum(std::span<const std::byte> bytes) noexcept {
  Crc32c crc;
  for_each_piece(pieces_, bytes.size(), [&](Extent piece, std::size_t offset) {
    copy(bytes.subspan(offset, piece.size()), piece, Checksum::of_source, crc);
  });
  finish_write(bytes.size());
  return crc.value();
}

// The checksum must come from the target, because the kernel may zero a slice between two passes over it.
bool Value::read(std::span<std::byte> target) const noexcept {
  Crc32c crc;
  const bool is_erased = (reads_++ & kErased) != 0;
  if (!is_erased) {
    for_each_piece(pieces_, target.size(), [&](Extent piece, std::size_t offset) {
      copy(piece, target.subspan(offset, piece.size()), Checksum::of_target, crc);
    });
  }
  --reads_;
  return !is_erased && crc.value() == envelope.value_crc;
}

// A read is one copy in memory, so the wait is short.
void Value::erase() const noexcept {
  reads_ |= kErased;
  while (reads_ != kErased)
    std::this_thread::yield();
  std::ranges::for_each(pieces_, erase_pages, &PagePool::Piece::bytes);
}

bool Value::is_reclaimed() const noexcept {
  return !std::ranges::all_of(pieces_, is_resident, &PagePool::Piece::bytes);
}

bool Value::seems_reclaimed() const noexcept {
  return !is_resident(pieces_.front().bytes.first(kBlockBytes));
}

std::uint32_t Value::allocated_bytes() const noexcept {
  std::size_t total = 0;
  for (const PagePool::Piece& piece : pieces_)
    total += piece.bytes.size();
  return static_cast<std::uint32_t>(total);
}

// The rest of the last block may still have the bytes of an older value.
void Value::finish_write(std::size_t bytes) const noexcept {
  if (pool_.erases()) std::ranges::fill(pieces_.back().bytes.last(allocated_bytes() - bytes), std::byte{0});
  std::ranges::for_each(pieces_, mark_reclaimable, &PagePool::Piece::bytes);
}

}  // namespace akv::memory
