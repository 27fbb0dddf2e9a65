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
// A card or a memory tier keeps a share and a size for this many namespaces and tenants with values.
inline constexpr std::size_t kMaxCacheNamespaces = 65'536;

// The state of a namespace or a tenant, as a gateway announces it to the cards.
struct NamespaceState {
  static constexpr std::uint8_t kNoTag = 0xFF;

  std::uint32_t id{0};  // as in the envelopes
  // The generation tag of the values that clients can reach, or kNoTag if they can reach none.
  std::uint8_t live_tag{kNoTag};
  // The `live_tag` and the `id` of a tenant's namespace. A namespace repeats its own.
  std::uint8_t parent_tag{live_tag};
  std::uint32_t parent_id{id};
  // A second hash of the name, which tells colliding ids apart. If it is 0, only `live_tag` is known.
  std::uint32_t name_check{0};

  [[nodiscard]] bool is_tenant() const noexcept { return parent_id != id; }
  bool operator==(const NamespaceState&) const = default;
};

// Set Features with Feature::cache_namespace, in CDW11 to CDW15. The command transfers no data, so a long
// name takes several commands.
//
// If the first byte of `name_part` is 0, the other bytes have the rest of a NamespaceState. A card of an
// earlier release ignores them, and a gateway of an earlier release sends zeros.
struct NamespaceNotice {
  static constexpr std::size_t kParentTagOffset = 1;
  static constexpr std::size_t kParentIdOffset = 2;
  static constexpr std::size_t kNameCheckOffset = 6;

  std::uint32_t id{0};
  std::uint8_t live_tag{NamespaceState::kNoTag};
  std::uint8_t name_offset{0};
  std::array<char, 14> name_part{};  // padded with zeros

  [[nodiscard]] static NamespaceNotice of(const NamespaceState& state) noexcept {
    NamespaceNotice notice{.id = state.id, .live_tag = state.live_tag};
    const std::span<std::byte> rest = std::as_writable_bytes(std::span(notice.name_part));
    write_wire(rest.subspan(kParentTagOffset), state.parent_tag);
    write_wire(rest.subspan(kParentIdOffset), state.parent_id);
    write_wire(rest.subspan(kNameCheckOffset), state.name_check);
    return notice;
  }

  [[nodiscard]] bool has_name() const noexcept { return name_part.front() != 0; }

  [[nodiscard]] NamespaceState state() const noexcept {
    const std::span<const std::byte> rest = wire_bytes(name_part);
    const auto name_check = read_wire<std::uint32_t>(rest.subspan(kNameCheckOffset));
    if (has_name() || name_check == 0) return {.id = id, .live_tag = live_tag};
    return {.id = id,
            .live_tag = live_tag,
            .parent_tag = read_wire<std::uint8_t>(rest.subspan(kParentTagOffset)),
            .parent_id = read_wire<std::uint32_t>(rest.subspan(kParentIdOffset)),
            .name_check = name_check};
  }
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

// A log page with the namespaces and tenants that have values on the card, or whose names a gateway has sent,
// in ascending order of their ids. CDW12 of Get Log Page has the lowest id to list.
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
