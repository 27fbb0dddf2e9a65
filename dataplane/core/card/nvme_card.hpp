// A card's paths, and the state that they share.
#pragma once

#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "base/reactor.hpp"
#include "card/bring_up.hpp"
#include "card/card_health.hpp"
#include "card/card_set.hpp"
#include "card/card_status.hpp"

namespace akv::card {

class CardQueue;
class NvmePath;

// The card set and posted tasks share ownership of a card. Only worker w uses queues[w].
//
// Every path in the card's CardSpec is connected or reconnecting. The card is live while at least one path is
// connected.
class NvmeCard : public std::enable_shared_from_this<NvmeCard> {
 public:
  NvmeCard(const CardSpec& spec, std::shared_ptr<const NvmeCardConfig> config, std::vector<Reactor*> workers,
           std::size_t owner, std::function<void()> on_stopped);
  ~NvmeCard();
  NvmeCard(const NvmeCard&) = delete;
  NvmeCard& operator=(const NvmeCard&) = delete;

  // The next four functions are thread-safe.

  // Queues `task` for a worker, and keeps the card alive until the task has run. Ignores the size limit of
  // the reactor's task queue, which is safe because each connection attempt or timeout posts only a few
  // tasks.
  void post(std::size_t worker, std::function<void()> task);
  // Sends a Keep Alive on every path. A path that stays silent while another path answers is then closed.
  void request_path_check();
  [[nodiscard]] CardSnapshot snapshot() const;
  [[nodiscard]] transport::QueuePairFactory queue_pair_factory() const {
    return config->driver ? config->driver(nqn) : transport::make_queue_pair;
  }

  // The remaining functions run on the thread of worker `owner`.

  // Connects the paths that are new in `listed`, and closes the paths that are no longer listed.
  void set_paths(const std::vector<CardPath>& listed);
  // Skips the backoff before the next reconnect and before the next I/O probe.
  void retry_now();
  void send_notices();
  // Closes all of the card's sockets asynchronously, then calls on_stopped.
  void stop();
  // Closes and reconnects all live paths. Used when the card itself is at fault, and not one path.
  void fail_paths(CardFault fault, const std::string& reason);
  // Returns null if no path is live.
  [[nodiscard]] const NvmePath* first_live_path() const noexcept;

  // Notifications from a path's controller.
  void on_path_changed();
  void on_keep_alive_answered(const NvmePath& by, std::chrono::nanoseconds latency);
  void on_path_stopped(NvmePath& path);
  // Logs the live card's fault if it differs from the fault that was last logged.
  void log_fault_change();

  const std::string serial;
  const std::string nqn;
  const std::string uuid;
  const std::shared_ptr<const NvmeCardConfig> config;
  const std::vector<Reactor*> workers;
  const std::size_t owner;
  const Identity identity;

  std::atomic<std::uint64_t> serving{0};  // bit w: worker w has a connected queue
  std::atomic<std::uint32_t> max_value_bytes{0};
  std::atomic<bool> is_software{false};
  std::atomic<bool> lacks_locks{false};  // see nvme::LocalOffer
  std::atomic<std::uint64_t> capacity_bytes{0};
  std::atomic<std::uint64_t> used_bytes{0};
  std::atomic<bool> is_full{false};
  // 0 if the card has reported no eviction since it last became live.
  std::atomic<std::uint64_t> eviction_age_ms{0};
  std::atomic<std::uint64_t> since_eviction_ms{0};
  std::atomic<std::uint64_t> rated_dwpd_milli{0};  // 0 unless the card has reported drive wear
  std::atomic<std::uint64_t> drive_bytes{0};
  std::atomic<std::uint64_t> drive_written{0};
  std::atomic<std::uint64_t> drive_stored{0};
  std::atomic<std::uint64_t> max_age_ms{0};  // 0 unless the card enforces a limit
  std::atomic<std::uint64_t> oldest_age_ms{0};
  std::atomic<std::uint32_t> detached_reads{0};  // see IoRequest::detached()
  RecentFault recent_fault;
  RecentValueSize recent_value_size;
  CardHealth health;

  std::vector<std::unique_ptr<CardQueue>> queues;

 private:
  void add_path(const CardPath& address);
  void schedule_probes();
  [[nodiscard]] std::vector<PathSnapshot> path_snapshots() const;

  std::function<void()> on_stopped_;
  bool stopping_{false};
  bool was_live_{false};
  CardFault logged_fault_{CardFault::none};
  Counter reconnects_;
  std::atomic<bool> path_check_requested_{false};
  std::vector<std::shared_ptr<NvmePath>> closing_paths_;
  mutable std::mutex paths_mutex_;  // for changing paths_, and for reading it on other threads
  std::vector<std::shared_ptr<NvmePath>> paths_;
};

}  // namespace akv::card
