// One address of a card: an NVMe controller, and its I/O queue on each worker.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "card/card_set.hpp"
#include "card/card_status.hpp"
#include "card/path_policy.hpp"

namespace akv::card {

class Controller;
class NvmeCard;
class NvmeIoQueue;

// Only the worker NvmeCard::owner uses `controller`, and only worker w uses queues[w]. The controller and the
// queues communicate through post() and the atomics below.
class NvmePath : public std::enable_shared_from_this<NvmePath> {
 public:
  NvmePath(NvmeCard& of_card, CardPath listed);
  ~NvmePath();
  NvmePath(const NvmePath&) = delete;
  NvmePath& operator=(const NvmePath&) = delete;

  // Like NvmeCard::post(), and keeps this path alive too.
  void post(std::size_t worker, std::function<void()> task);

  // Returns the path's rank. Only the connected paths of the lowest rank carry commands. RDMA paths have the
  // lowest rank, followed by TCP paths, and then by paths that failed recently (see Probation).
  [[nodiscard]] int rank(TimePoint now) const noexcept;
  [[nodiscard]] bool is_live() const noexcept { return live_attempt.load(std::memory_order_relaxed) != 0; }
  [[nodiscard]] PathLoad& load(IoOp op) noexcept { return op == IoOp::store ? writes_ : reads_; }
  // Returns the current authentication settings, for connecting a new queue. Thread-safe.
  [[nodiscard]] transport::Authentication authentication() const;
  // Returns the path's status, except for `in_use`, which NvmeCard sets.
  [[nodiscard]] PathSnapshot snapshot() const;

  NvmeCard& card;
  const CardPath address;

  // Number of the connection attempt that is live, or 0 if the path is down. Storing 0 immediately stops all
  // workers from submitting to this path.
  std::atomic<std::uint64_t> live_attempt{0};
  // Shortest latency of an admin command on the current connection.
  std::atomic<std::chrono::microseconds> round_trip{};
  // Send time of the last answered Keep Alive, or TimePoint{} if queueing delayed that Keep Alive.
  std::atomic<TimePoint> link_clear_at{};
  std::atomic<TimePoint> heard_at{};  // time of the last progress on any of the path's connections
  std::atomic<TimePoint> probation_until{};
  std::atomic<Protection> protection{Protection::unknown};  // of the latest attempt that became live
  CardStatus status;
  Counter reconnects;  // written only by the controller

  std::unique_ptr<Controller> controller;
  std::vector<std::unique_ptr<NvmeIoQueue>> queues;

 private:
  const bool rdma_;
  alignas(64) PathLoad reads_;  // includes the commands without data
  alignas(64) PathLoad writes_;
};

}  // namespace akv::card
