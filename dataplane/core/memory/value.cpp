#include "memory/value.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/crc32c.hpp"

namespace akv::memory {
namespace {

// A slice stays in the core's cache between its copy and its checksum, so memory is read only once.
constexpr std::size_t kSliceBytes = std::size_t{32} << 10U;

// Calls `visit` with each slice of the first `bytes` of the pieces, and with the slice's offset in the
// value.
template <typename Visitor>
void for_each_slice(std::span<const PagePool::Piece> pieces, std::size_t bytes, std::size_t slice_bytes,
                    Visitor visit) {
  std::size_t offset = 0;
  for (const PagePool::Piece& piece : pieces) {
    Extent rest = piece.bytes;
    while (!rest.empty() && offset < bytes) {
      const Extent slice = rest.first(std::min({rest.size(), slice_bytes, bytes - offset}));
      visit(slice, offset);
      offset += slice.size();
      rest = rest.subspan(slice.size());
    }
  }
}

}  // namespace

Value::Value(PagePool& pool, std::vector<PagePool::Piece> pieces) noexcept
    : pool_(pool), pieces_(std::move(pieces)) {}

Value::~Value() {
  pool_.give_back(pieces_);
}

void Value::write(std::span<const std::byte> bytes) noexcept {
  for_each_slice(pieces_, bytes.size(), bytes.size(), [&](Extent slice, std::size_t offset) {
    std::memcpy(slice.data(), &bytes[offset], slice.size());
  });
  mark_written();
}

// The checksum must come from the source, because the kernel may zero a slice right after the copy.
std::uint32_t Value::write_and_checksum(std::span<const std::byte> bytes) noexcept {
  Crc32c crc;
  for_each_slice(pieces_, bytes.size(), kSliceBytes, [&](Extent slice, std::size_t offset) {
    std::memcpy(slice.data(), &bytes[offset], slice.size());
    crc.update_cached(bytes.subspan(offset, slice.size()));
  });
  mark_written();
  return crc.value();
}

// The checksum must come from the target, because the kernel may zero a slice between two passes over it.
bool Value::read(std::span<std::byte> target) const noexcept {
  Crc32c crc;
  for_each_slice(pieces_, target.size(), kSliceBytes, [&](Extent slice, std::size_t offset) {
    std::memcpy(&target[offset], slice.data(), slice.size());
    crc.update_cached(target.subspan(offset, slice.size()));
  });
  return crc.value() == envelope.value_crc;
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

void Value::mark_written() const noexcept {
  std::ranges::for_each(pieces_, mark_reclaimable, &PagePool::Piece::bytes);
}

}  // namespace akv::memory
