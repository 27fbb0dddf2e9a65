// State shared by a card's controller and its per-worker I/O queues.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "base/reactor.hpp"
#include "card/bring_up.hpp"
#include "card/card_health.hpp"
#include "card/card_set.hpp"
#include "card/card_status.hpp"

namespace akv::card {

class Controller;
class NvmeIoQueue;

// Kept alive by the card set and by posted tasks. Only the owner thread uses `controller`, and only worker w
// uses queues[w]. They communicate through post() and the atomics below.
class NvmeCard : public std::enable_shared_from_this<NvmeCard> {
 public:
  NvmeCard(const CardSpec& spec, std::shared_ptr<const NvmeCardConfig> config, std::vector<Reactor*> workers,
           std::size_t owner, std::function<void()> on_stopped);
  ~NvmeCard();
  NvmeCard(const NvmeCard&) = delete;
  NvmeCard& operator=(const NvmeCard&) = delete;

  // Queues `task` for a worker. It cannot fail: there are only a few tasks per connection attempt or timeout.
  void post(std::size_t worker, std::function<void()> task);

  // Creates an admin queue pair on the owner's reactor. Throws std::invalid_argument for an unusable
  // transport.
  [[nodiscard]] std::shared_ptr<transport::QueuePair> make_admin_queue(
      const Address& address, transport::QueuePairListener& listener) const;
  [[nodiscard]] std::unique_ptr<BringUp> make_bring_up() const;

  [[nodiscard]] CardSnapshot snapshot() const;

  const std::string serial;
  const std::string nqn;
  const std::string uuid;
  const std::shared_ptr<const NvmeCardConfig> config;
  const std::vector<Reactor*> workers;
  const std::size_t owner;
  const Identity identity;

  // Number of the attempt that is connected. Storing 0 makes every queue reject submissions immediately.
  std::atomic<std::uint64_t> live_attempt{0};
  std::atomic<std::uint64_t> serving{0};  // bit w: worker w's queue is connected
  std::atomic<std::uint32_t> max_value_bytes{0};
  std::atomic<std::uint64_t> capacity_bytes{0};
  std::atomic<std::uint64_t> used_bytes{0};
  std::atomic<std::uint64_t> eviction_age_ms{0};  // 0 until this connection has reported an eviction
  std::atomic<std::uint64_t> since_eviction_ms{0};
  std::atomic<std::uint64_t> rated_dwpd_milli{0};  // 0 unless the card has reported a drive
  std::atomic<std::uint64_t> drive_written{0};
  std::atomic<std::uint64_t> drive_stored{0};
  std::atomic<std::chrono::microseconds> round_trip{};  // shortest admin command of this connection
  std::atomic<TimePoint> link_clear_at{};  // of the last Keep Alive, or the epoch if it met a queue
  RecentFault recent_fault;
  RecentValueSize recent_value_size;
  CardStatus status;
  CardHealth health;
  CardCounters counters;  // written only by the controller

  std::unique_ptr<Controller> controller;
  std::vector<std::unique_ptr<NvmeIoQueue>> queues;
};

}  // namespace akv::card
