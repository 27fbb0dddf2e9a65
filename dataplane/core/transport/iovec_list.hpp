// A command's scatter-gather list, addressable by byte offset.
#pragma once

#include <sys/uio.h>

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace akv::transport {

inline constexpr std::size_t kMaxVectors = 8;

class IovecList {
 public:
  IovecList() noexcept = default;

  // Returns false and clears the list if it would exceed kMaxVectors or UINT32_MAX bytes.
  [[nodiscard]] bool assign(std::span<const iovec> vectors) noexcept {
    clear();
    if (vectors.size() > kMaxVectors) return false;
    std::uint64_t total = 0;
    for (const iovec& vector : vectors) {
      if (vector.iov_len > UINT32_MAX - total) return false;
      total += vector.iov_len;
    }
    std::ranges::copy(vectors, vectors_.begin());
    count_ = vectors.size();
    bytes_ = static_cast<std::uint32_t>(total);
    return true;
  }
  void clear() noexcept {
    count_ = 0;
    bytes_ = 0;
  }
  [[nodiscard]] std::uint32_t bytes() const noexcept { return bytes_; }

  // Fills `out` with the vectors covering [offset, offset + length), which must be in range. Returns the
  // number written, at most out.size().
  std::size_t slice(std::uint32_t offset, std::uint32_t length, std::span<iovec> out) const noexcept {
    std::size_t used = 0;
    for (std::size_t i = 0; i < count_ && length > 0 && used < out.size(); ++i) {
      const std::size_t size = vectors_[i].iov_len;
      if (offset >= size) {
        offset -= static_cast<std::uint32_t>(size);
        continue;
      }
      const std::size_t take = std::min<std::size_t>(size - offset, length);
      out[used++] = {static_cast<std::byte*>(vectors_[i].iov_base) + offset, take};
      length -= static_cast<std::uint32_t>(take);
      offset = 0;
    }
    return used;
  }

 private:
  std::array<iovec, kMaxVectors> vectors_{};
  std::size_t count_{0};
  std::uint32_t bytes_{0};
};

}  // namespace akv::transport
