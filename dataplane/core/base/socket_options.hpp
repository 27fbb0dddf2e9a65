// Socket options shared by the NVMe/TCP initiator and target.
#pragma once

namespace akv {

// Sets TCP_NODELAY. If the system default congestion control is BBR, switches to CUBIC (or Reno), because
// BBR's timer-based pacing reduces throughput on low-latency links.
void set_card_socket_options(int fd) noexcept;

}  // namespace akv
