// Serialization of NVMe structures. They are naturally aligned, unpadded and little-endian, so memcpy is
// sufficient.
#pragma once

#include <bit>
#include <cstddef>
#include <cstring>
#include <span>
#include <type_traits>

namespace akv::nvme {

static_assert(std::endian::native == std::endian::little, "NVMe structures require a little-endian host");

template <typename T>
concept WireStruct = std::is_trivially_copyable_v<T> && std::is_standard_layout_v<T>;

// `from` must hold at least sizeof(T) bytes.
template <WireStruct T>
[[nodiscard]] inline T read_wire(std::span<const std::byte> from) noexcept {
  T value;
  std::memcpy(&value, from.data(), sizeof value);
  return value;
}

// `to` must be at least sizeof(T) bytes long.
template <WireStruct T>
inline void write_wire(std::span<std::byte> to, const T& value) noexcept {
  std::memcpy(to.data(), &value, sizeof value);
}

// Returns a view of `value`, not a copy.
template <WireStruct T>
[[nodiscard]] inline std::span<const std::byte, sizeof(T)> wire_bytes(const T& value) noexcept {
  return std::span<const std::byte, sizeof(T)>(reinterpret_cast<const std::byte*>(&value), sizeof(T));
}

}  // namespace akv::nvme
