// A worker's I/O queue pair on one path of a card, with flow control, timeouts and buffer quarantine.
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
#include "card/io.hpp"
#include "card/link_monitor.hpp"
#include "card/read_path.hpp"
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
  // The same for a request of a path that has failed. It may wait here for a free command.
  [[nodiscard]] bool take_over(IoRequest& request, TimePoint deadline) noexcept;
  [[nodiscard]] std::uint32_t free_commands() const noexcept {
    return info_.queue_depth - std::min(accepted_, info_.queue_depth);
  }
  // Only for comparing paths.
  [[nodiscard]] std::chrono::duration<double> expected_latency(IoOp op, std::uint64_t bytes) const noexcept;

  // As in IoQueue.
  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept { return info_.max_value_bytes; }
  [[nodiscard]] std::chrono::microseconds round_trip() const noexcept;
  [[nodiscard]] bool has_room(IoOp transfer) const noexcept { return link_.has_room(transfer); }
  [[nodiscard]] bool congested() const noexcept { return link_.delay() > 2 * link_.target(); }

  [[nodiscard]] std::uint64_t bytes_in() const noexcept { return bytes_in_.get(); }
  [[nodiscard]] std::uint64_t bytes_out() const noexcept { return bytes_out_.get(); }
  [[nodiscard]] std::optional<nvme::LocalReads> local_reads() const noexcept { return read_path_.state(); }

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
  void dispatch() noexcept;
  void dispatch_later() noexcept;
  [[nodiscard]] bool send_next(std::uint64_t& prepared) noexcept;
  [[nodiscard]] bool stage(Tracker& tracker) noexcept;
  [[nodiscard]] bool flush_then_prepare(const Tracker& tracker) noexcept;
  [[nodiscard]] transport::Command command_for(const Tracker& tracker) const noexcept;
  [[nodiscard]] IoResult to_result(const Tracker& tracker,
                                   const transport::Response& response) const noexcept;
  [[nodiscard]] IoRequest& untrack(std::uint32_t index) noexcept;
  void finish(std::uint32_t index, const IoResult& result) noexcept;
  void on_timer() noexcept;
  [[nodiscard]] bool start_stall_grace(TimePoint now) noexcept;
  [[nodiscard]] TimePoint earliest_deadline() noexcept;
  void time_out(std::uint32_t index, TimePoint now) noexcept;
  void request_abort(std::uint32_t index) noexcept;
  void arm_timer() noexcept;
  void take_out_of_service(const std::string& reason) noexcept;
  void arm_sample_timer() noexcept;
  void sample(TimePoint armed, TimePoint due) noexcept;
  void note_progress() noexcept;
  [[nodiscard]] bool give_up_if_silent(TimePoint now) noexcept;
  void count_completion(const Tracker& tracker, const IoResult& result) noexcept;
  void ping_if_wanted() noexcept;
  void record_read(const Tracker& tracker, const transport::Response& response,
                   const IoResult& result) noexcept;
  void record_queueing(const Tracker& tracker) noexcept;
  void record_health(const Tracker& tracker, const transport::Response& response,
                     const IoResult& result) noexcept;
  void release_queue_pair() noexcept;
  void detach_local_reads() noexcept;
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
  ReadPath read_path_;
  Staging staging_;
  RequestTable trackers_;
  std::uint32_t next_to_send_{kNoIndex};
  std::uint64_t bytes_on_wire_{0};
  std::uint32_t accepted_{0};  // trackers in use
  std::uint32_t sent_{0};      // those that hold a command of the queue pair
  std::uint64_t link_bytes_{0};
  TimePoint silent_since_{};  // the last progress, or the first request after an idle time
  Counter bytes_in_;
  Counter bytes_out_;
  TimerId timer_{0};
  TimePoint timer_due_{};
  TimePoint grace_until_{};  // no request times out before this time
  bool in_grace_{false};     // a stall grace period was granted and nothing has completed since
  DeferredTask dispatch_;
  TimerId dispatch_timer_{0};
  TimerId sample_timer_{0};
  LinkMonitor link_;
};

}  // namespace akv::card
