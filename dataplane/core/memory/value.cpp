#include "memory/value.hpp"

#include <algorithm>
#include <cstring>
#include <utility>

#include "base/crc32c.hpp"

namespace akv::memory {
namespace {

// A piece stays in the core's cache between its copy and its checksum, so memory is read only once.
constexpr std::size_t kPieceBytes = std::size_t{32} << 10U;

// Calls `visit` with each piece of the first `bytes` of the extents, and with the piece's offset in the
// value.
template <typename Visitor>
void for_each_piece(std::span<const Extent> extents, std::size_t bytes, std::size_t piece_bytes,
                    Visitor visit) {
  std::size_t offset = 0;
  for (Extent rest : extents) {
    while (!rest.empty() && offset < bytes) {
      const Extent piece = rest.first(std::min({rest.size(), piece_bytes, bytes - offset}));
      visit(piece, offset);
      offset += piece.size();
      rest = rest.subspan(piece.size());
    }
  }
}

}  // namespace

Value::Value(PagePool& pool, std::vector<Extent> extents) noexcept
    : pool_(pool), extents_(std::move(extents)) {}

Value::~Value() {
  pool_.give_back(extents_);
}

void Value::write(std::span<const std::byte> bytes) noexcept {
  for_each_piece(extents_, bytes.size(), bytes.size(), [&](Extent piece, std::size_t offset) {
    std::memcpy(piece.data(), &bytes[offset], piece.size());
  });
  std::ranges::for_each(extents_, mark_reclaimable);
}

// The checksum must come from the source, because the kernel may zero a piece right after the copy.
std::uint32_t Value::write_and_checksum(std::span<const std::byte> bytes) noexcept {
  Crc32c crc;
  for_each_piece(extents_, bytes.size(), kPieceBytes, [&](Extent piece, std::size_t offset) {
    std::memcpy(piece.data(), &bytes[offset], piece.size());
    crc.update_cached(bytes.subspan(offset, piece.size()));
  });
  std::ranges::for_each(extents_, mark_reclaimable);
  return crc.value();
}

// The checksum must come from the target, because the kernel may zero a piece between two passes over it.
bool Value::read(std::span<std::byte> target) const noexcept {
  Crc32c crc;
  for_each_piece(extents_, target.size(), kPieceBytes, [&](Extent piece, std::size_t offset) {
    std::memcpy(&target[offset], piece.data(), piece.size());
    crc.update_cached(target.subspan(offset, piece.size()));
  });
  return crc.value() == envelope.value_crc;
}

bool Value::is_reclaimed() const noexcept {
  return !std::ranges::all_of(extents_, is_resident);
}

std::uint32_t Value::allocated_bytes() const noexcept {
  std::size_t total = 0;
  for (const Extent extent : extents_)
    total += extent.size();
  return static_cast<std::uint32_t>(total);
}

}  // namespace akv::memory
