// Resource limits and timeouts of the gateway. HELLO advertises the limits that clients must observe.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>

namespace akv::gateway {

struct Limits {
  std::uint32_t max_value{256U << 20U};  // bytes
  std::uint32_t max_sessions{1024};
  std::uint32_t max_keys{1U << 22U};  // in all outstanding requests, including their prefixes
  // Heap for large frames, inline values (values sent through the socket), ciphertext and prefix copies.
  std::uint64_t inline_bytes{1U << 30U};
  std::uint64_t region_bytes{std::uint64_t{32} << 40U};  // address space for all registered regions
  // Memory for the page tables of registered regions. Further page tables are charged to the arenas' budget.
  std::uint64_t page_table_bytes{std::uint64_t{64} << 30U};
  std::uint64_t hugepage_bytes{0};  // total size of the arenas in hugepages
  std::uint64_t gateway_seed{0};    // random; makes gateways choose differently among the copies of a prefix
  bool has_memory_tier{false};
  bool shares_cards{true};          // other gateways may replace or delete the values on the cards
  bool has_peers{false};            // a card that is not one of the gateway's own cards belongs to a peer
  std::chrono::seconds max_age{0};  // of the values in the memory tier and on the cards; 0 for no limit

  // Per session.
  std::uint32_t credits{512};                 // outstanding requests
  std::uint32_t max_session_entries{65'536};  // entries in those requests
  std::uint32_t max_regions{64};
  std::uint64_t session_inline_bytes{32U << 20U};  // requests pause above this much inline data
  std::uint32_t max_output{1U << 20U};             // requests pause above this many unsent bytes
  std::chrono::milliseconds hello_timeout{5000};
  std::chrono::milliseconds frame_timeout{30'000};  // from a frame's first byte to its last
  std::chrono::milliseconds write_timeout{10'000};  // time by which a client may lag behind min_read_rate
  std::uint64_t min_read_rate{1U << 20U};           // bytes/s at which a client must read replies
  std::chrono::milliseconds close_timeout{1000};    // time for a client to read the final ERROR
  std::chrono::milliseconds tick{100};              // interval at which these timeouts are checked

  // Per worker and card.
  std::uint32_t card_commands{512};          // in flight
  std::uint64_t card_bytes{8U << 20U};       // in flight on a link without latency; see card_window()
  std::uint64_t max_card_bytes{64U << 20U};  // in flight on any link
  std::chrono::milliseconds io_timeout{5000};
  std::chrono::milliseconds lookup_timeout{100};  // after this long a lookup continues without the card
  std::uint64_t min_transfer_rate{64U << 20U};    // bytes/s assumed for default deadlines
  std::chrono::milliseconds refresh_interval{1};  // between the batches of PrefixRefresher
  std::chrono::milliseconds copy_delay{1000};     // ReadCopier holds a value back for GETs this long
  std::chrono::milliseconds copy_timeout{5000};   // and for PUTs this long, before it sheds the value

  [[nodiscard]] constexpr bool has_max_age() const noexcept { return max_age.count() != 0; }
  // Largest frame body: one value, a full entry table and the longest prefix.
  [[nodiscard]] constexpr std::uint32_t max_frame() const noexcept { return max_value + (4U << 20U); }
};

// `bytes_per_second` must not be 0.
[[nodiscard]] constexpr std::chrono::microseconds transfer_time(std::uint64_t bytes,
                                                                std::uint64_t bytes_per_second) noexcept {
  return std::chrono::microseconds(1'000'000 * bytes / bytes_per_second);
}

// Returns the maximum bytes in flight to a card in each direction. Lookups wait behind these bytes, so the
// window exceeds card_bytes only by the bandwidth-delay product: 100 Gbit/s times the two round trips of a
// Store.
[[nodiscard]] constexpr std::uint64_t card_window(const Limits& limits,
                                                  std::chrono::microseconds round_trip) noexcept {
  constexpr std::uint64_t kBytesPerMicrosecond = 12'500;
  const std::uint64_t on_link = 2 * kBytesPerMicrosecond * static_cast<std::uint64_t>(round_trip.count());
  return std::min(limits.card_bytes + on_link, limits.max_card_bytes);
}

// Time allowed for moving `bytes` when the client sets no deadline.
[[nodiscard]] constexpr std::chrono::microseconds default_timeout(const Limits& limits,
                                                                  std::uint64_t bytes) noexcept {
  return limits.io_timeout + transfer_time(bytes, limits.min_transfer_rate);
}

}  // namespace akv::gateway
