// A worker's I/O queue pair on one path of a card. Manages the connection and the lifecycle of each request.
#pragma once

#include <algorithm>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>

#include "base/reactor.hpp"
#include "card/bring_up.hpp"
#include "card/card_status.hpp"
#include "card/deadline_timer.hpp"
#include "card/dispatcher.hpp"
#include "card/io.hpp"
#include "card/local_path.hpp"
#include "card/outcome_recorder.hpp"
#include "card/path_monitor.hpp"
#include "card/request_table.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

class CardQueue;
class NvmeCard;
class NvmePath;

// Connection parameters that the controller passes to an I/O queue.
struct QueueParams {
  std::uint64_t attempt{0};
  std::uint16_t qid{1};
  ControllerInfo info;
  Address address;
  bool tls{false};
  std::optional<transport::AttachedController> attached;
};

// Lives as long as its path and is reopened on each reconnect. Used only on its worker's thread, except for
// the byte counts and local_reads().
class NvmeIoQueue final : private transport::QueuePairListener {
 public:
  NvmeIoQueue(NvmePath& path, std::size_t worker);

  [[nodiscard]] bool is_connected() const noexcept;
  // Returns false, with no callbacks, if the queue is full or closed.
  [[nodiscard]] bool enqueue(IoRequest& request) noexcept;
  // Like enqueue(), but for a request from a failed path, which keeps its `deadline`. The request may be
  // accepted even if free_commands() is 0, and then waits in this queue.
  [[nodiscard]] bool take_over(IoRequest& request, TimePoint deadline) noexcept;
  [[nodiscard]] std::uint32_t free_commands() const noexcept {
    return info_.queue_depth - std::min(trackers_.size(), info_.queue_depth);
  }
  // Estimates the latency of a command. The estimate is meaningful only for comparing paths.
  [[nodiscard]] std::chrono::duration<double> expected_latency(IoOp op, std::uint64_t bytes) const noexcept {
    return monitor_.expected_latency(op, bytes);
  }

  // IoQueue documents the next four functions.
  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept { return info_.max_value_bytes; }
  [[nodiscard]] std::chrono::microseconds round_trip() const noexcept;
  [[nodiscard]] bool has_capacity(IoOp transfer) const noexcept {
    return monitor_.link().has_capacity(transfer);
  }
  [[nodiscard]] bool congested() const noexcept {
    return monitor_.link().delay() > 2 * monitor_.link().target();
  }

  [[nodiscard]] std::uint64_t bytes_in() const noexcept { return outcomes_.bytes_in(); }
  [[nodiscard]] std::uint64_t bytes_out() const noexcept { return outcomes_.bytes_out(); }
  [[nodiscard]] std::optional<nvme::LocalReads> local_reads() const noexcept { return local_path_.state(); }

  // Starts connecting. Reports the result to Controller::on_queue_open() or on_queue_lost().
  void open(const QueueParams& params);
  // Closes the connection, moves every request to another path or else fails it, and then calls `done`.
  void close(const std::string& reason, std::function<void()> done) noexcept;

 private:
  enum class State : std::uint8_t { idle, connecting, open, closing };

  void on_open() noexcept override;
  void on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept override;
  void on_response(std::uint32_t tag, const transport::Response& response) noexcept override;
  void on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept override;

  Tracker& accept(IoRequest& request, TimePoint deadline) noexcept;
  void on_connected(const transport::Response& response) noexcept;
  void report_open() noexcept;
  [[nodiscard]] IoRequest& untrack(std::uint32_t index) noexcept;
  void finish(std::uint32_t index, const IoResult& result) noexcept;
  void expire() noexcept;
  void time_out(std::uint32_t index, TimePoint now) noexcept;
  void request_abort(std::uint32_t index) noexcept;
  void take_out_of_service(const std::string& reason) noexcept;
  void close_as_hung(const std::string& reason) noexcept;
  void stop_sending(State next) noexcept;
  void detach_local_io() noexcept;
  void fail_over_requests() noexcept;
  void fail_all_requests() noexcept;
  void report_lost(const std::string& reason) noexcept;

  NvmePath& path_;
  NvmeCard& card_;
  CardQueue& card_queue_;
  CardCounters& counters_;
  const std::size_t worker_;
  Reactor& reactor_;
  State state_{State::idle};
  std::function<void()> close_done_;  // set while the controller waits for the queue to close
  bool driver_connects_{false};
  CardFault fault_{CardFault::none};  // cause of the disconnect; `refused` means that Connect failed
  std::uint64_t attempt_{0};
  std::uint16_t qid_{1};
  ControllerInfo info_;
  nvme::ConnectData connect_data_{};
  std::shared_ptr<transport::QueuePair> queue_pair_;
  LocalPath local_path_;
  RequestTable trackers_;
  Dispatcher dispatcher_;
  DeadlineTimer deadlines_;
  PathMonitor monitor_;
  OutcomeRecorder outcomes_;
};

}  // namespace akv::card
