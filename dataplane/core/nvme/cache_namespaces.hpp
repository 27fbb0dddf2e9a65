// A software card's vendor-specific admin commands for the namespaces of the cache, which are unrelated to
// NVMe namespaces (docs/internals/protocol.md).
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

#include "nvme/command.hpp"
#include "nvme/wire.hpp"

namespace akv::nvme {

inline constexpr std::size_t kMaxCacheNameBytes = 128;

// Set Features with Feature::cache_namespace, in CDW11 to CDW15. The command transfers no data, so a long
// name takes several commands.
struct NamespaceNotice {
  static constexpr std::uint8_t kNoTag = 0xFF;

  std::uint32_t id{0};  // as in the envelopes
  // The generation tag of the values that clients can reach, or kNoTag if they can reach none.
  std::uint8_t live_tag{kNoTag};
  std::uint8_t name_offset{0};
  std::array<char, 14> name_part{};  // padded with zeros; all zeros if the gateway sends no name
};
static_assert(sizeof(NamespaceNotice) == 20);

inline constexpr std::size_t kNoticeOffset = offsetof(Sqe, cdw11);

[[nodiscard]] inline Sqe make_set_namespace(const NamespaceNotice& notice) noexcept {
  Sqe sqe;
  sqe.opcode = static_cast<std::uint8_t>(AdminOpcode::set_features);
  sqe.cdw10 = static_cast<std::uint8_t>(Feature::cache_namespace);
  write_wire(std::as_writable_bytes(std::span(&sqe, 1)).subspan(kNoticeOffset), notice);
  return sqe;
}

[[nodiscard]] inline NamespaceNotice parse_set_namespace(const Sqe& sqe) noexcept {
  return read_wire<NamespaceNotice>(wire_bytes(sqe).subspan(kNoticeOffset));
}

// A log page with the namespaces that have values on the card, in ascending order of their ids. CDW12 of Get
// Log Page has the lowest id to list.
struct NamespaceLog {
  static constexpr std::uint8_t kPage = 0xC0;

  struct Entry {
    std::uint32_t id{0};
    std::uint32_t reserved{0};
    std::uint64_t live_bytes{0};
    std::uint64_t retired_bytes{0};
    std::array<char, kMaxCacheNameBytes> name{};  // padded with zeros; may be empty or incomplete
  };

  std::uint32_t count{0};
  std::uint32_t next_id{0};  // the first id that did not fit, or 0 if the list is complete
  std::array<Entry, 26> entries{};
};
static_assert(sizeof(NamespaceLog) == 3960);

}  // namespace akv::nvme
