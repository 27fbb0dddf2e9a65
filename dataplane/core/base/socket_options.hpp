// Socket options shared by the NVMe/TCP initiator and target.
#pragma once

#include <chrono>
#include <cstdint>

namespace akv {

// The network stack's statistics for a connection. Zero means unknown.
struct LinkStats {
  std::uint64_t bytes{0};                  // received, or sent and acknowledged
  std::chrono::nanoseconds round_trip{0};  // recent mean plus deviation, including the network's queues
};

// Reads the socket's statistics with one system call. Returns zeros if the call fails.
[[nodiscard]] LinkStats tcp_link_stats(int fd) noexcept;

// Sets TCP_NODELAY. If the system default congestion control is BBR, switches to CUBIC (or Reno), because
// BBR's timer-based pacing reduces throughput on low-latency links.
void set_card_socket_options(int fd) noexcept;

}  // namespace akv
