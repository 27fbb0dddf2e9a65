// Key Value Command Set (NVMe KV 1.0, 3.2). Keys are 1 to 16 bytes, carried in CDW2-3 and CDW14-15.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <optional>
#include <span>

#include "nvme/command.hpp"

namespace akv::nvme {

inline constexpr std::size_t kKvKeyMaxBytes = 16;

struct KvKey {
  std::array<std::byte, kKvKeyMaxBytes> bytes{};  // zero-padded after `length`
  std::uint8_t length{0};

  [[nodiscard]] std::span<const std::byte> view() const noexcept { return {bytes.data(), length}; }
  friend bool operator==(const KvKey&, const KvKey&) = default;
  friend auto operator<=>(const KvKey&, const KvKey&) = default;
};

// Store options, CDW11 bits 15:8 (3.2.5).
inline constexpr std::uint8_t kStoreOnlyIfKeyExists = 0x01;
inline constexpr std::uint8_t kStoreOnlyIfKeyIsNew = 0x02;
inline constexpr std::uint8_t kStoreNoCompression = 0x04;

struct KvCommand {
  KvOpcode opcode{KvOpcode::exist};
  std::uint8_t options{0};
  std::uint32_t size{0};  // bytes of the value (store) or of the host's buffer (retrieve, list); else 0
  KvKey key{};
  // Store only, vendor-specific in CDW12-13: the age that the value already has. See AgeReport.
  std::uint64_t age_ms{0};
};

// Returns nullopt for more than 16 bytes. An empty key is valid only for List.
[[nodiscard]] std::optional<KvKey> make_kv_key(std::span<const std::byte> bytes);

// Builds a KV command. The transport assigns the CID.
[[nodiscard]] Sqe make_kv(const KvCommand& command, std::uint32_t nsid, const SglDescriptor& sgl);

inline void add_kv_options(Sqe& sqe, std::uint8_t options) noexcept {
  sqe.cdw11 |= std::uint32_t{options} << 8U;
}

// Returns nullopt if the key length in CDW11 exceeds 16. The caller checks for an empty key.
[[nodiscard]] std::optional<KvCommand> parse_kv(const Sqe& sqe);

// The result of List (3.2.2) starts with the number of keys as a u32. Each entry then has a u16 length, the
// key, and zero padding to a multiple of 4 bytes.
inline constexpr std::size_t kListHeaderBytes = 4;
[[nodiscard]] constexpr std::size_t list_entry_bytes(std::size_t key_bytes) noexcept {
  return (2 + key_bytes + 3) & ~std::size_t{3};
}

}  // namespace akv::nvme
