// Watches the progress of an I/O queue's commands, to choose between paths and to decide on a failover.
#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <string>

#include "base/reactor.hpp"
#include "card/link_monitor.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

class CardQueue;
class NvmeCard;
class NvmePath;

// Determines whether commands are delayed by a busy link, an unresponsive path or a slow card.
class PathMonitor {
 public:
  struct Actions {
    std::function<void(IoRequest& ping)> send_ping;
    std::function<void(const std::string& reason)> close_connection;
  };

  PathMonitor(NvmePath& path, std::size_t worker, RequestTable& trackers, Actions actions);

  [[nodiscard]] const LinkMonitor& link() const noexcept { return link_; }
  // Estimates the latency of a command. The estimate is meaningful only for comparing paths.
  [[nodiscard]] std::chrono::duration<double> expected_latency(IoOp op, std::uint64_t bytes) const noexcept;

  // `queue_pair` must stay valid until stop().
  void start(transport::QueuePair& queue_pair) noexcept;
  void stop() noexcept;
  // The next three functions update the path's load, and forward the event to LinkMonitor.
  void on_accepted(Tracker& tracker) noexcept;
  void on_answered(const Tracker& tracker, const IoResult& result) noexcept;
  void on_removed(const Tracker& tracker) noexcept;
  // Records that the path is responding. Any response counts, even if its command has timed out.
  void note_progress() noexcept;
  void ping_if_wanted() noexcept;

 private:
  void arm_sample_timer() noexcept;
  void sample(TimePoint armed, TimePoint due) noexcept;
  [[nodiscard]] bool close_if_silent(TimePoint now) noexcept;

  NvmePath& path_;
  NvmeCard& card_;
  CardQueue& card_queue_;
  Reactor& reactor_;
  RequestTable& trackers_;
  Actions actions_;
  transport::QueuePair* queue_pair_{nullptr};  // null while stopped
  LinkMonitor link_;
  std::uint64_t link_bytes_{0};
  TimePoint silent_since_{};  // time of the last progress, or of the first request after an idle period
  TimerId sample_timer_{0};
};

}  // namespace akv::card
