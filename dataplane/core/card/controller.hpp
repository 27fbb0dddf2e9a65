// Host-side controller state machine: connect, bring-up, keep-alive, failure handling and reconnect.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "base/backoff.hpp"
#include "base/reactor.hpp"
#include "card/bring_up.hpp"
#include "card/card_set.hpp"
#include "card/path_policy.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card {

class NvmeCard;
class NvmePath;

// Owns a path's admin queue pair. Runs only on the thread of the worker NvmeCard::owner, and reaches the I/O
// queues through NvmePath::post(). Connection attempts are numbered, and a call whose `attempt` argument is
// not the current number is ignored.
class Controller final : private transport::QueuePairListener {
 public:
  explicit Controller(NvmePath& path);
  ~Controller();

  void start() { connect(); }
  // Skips the backoff before the next connection attempt. Does nothing if the path is connected or
  // connecting.
  void retry_now();
  // Closes all of the path's sockets asynchronously, then calls NvmeCard::on_path_stopped(). Call it once.
  void stop(const std::string& reason);
  void fail_if_live(CardFault fault, const std::string& reason);
  void clear_probation() noexcept { probation_ = {}; }
  // Bit w is set if the path is live and worker w has a queue on it.
  [[nodiscard]] std::uint64_t serving_workers() const noexcept {
    return phase_ == Phase::live ? connected_mask_ : 0;
  }

  // Sends a Keep Alive, unless one is outstanding.
  void check_link();
  // Fails this path if it has a Keep Alive outstanding and makes no progress within `patience`. Called when
  // another path of the card has answered.
  void expect_answer_within(std::chrono::nanoseconds patience);

  // Sends a software card the NamespaceNotices that this connection has not sent yet, one at a time.
  void send_notices();

  // Sends Abort for a timed-out command, unless the Abort Command Limit is reached.
  void abort(std::size_t worker, std::uint64_t attempt, std::uint16_t cid);
  // Notifications from a worker's I/O queue.
  void on_queue_open(std::size_t worker, std::uint64_t attempt);
  void on_queue_lost(std::size_t worker, std::uint64_t attempt, CardFault fault, const std::string& reason);

 private:
  enum class Phase : std::uint8_t { idle, admin, queues, live, closing, waiting, stopped };

  void on_open() noexcept override;
  void on_response(std::uint32_t tag, const transport::Response& response) noexcept override;
  void on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept override;

  void connect();
  void send(const transport::Command& command, std::uint32_t tag);
  void on_bring_up(const transport::Response& response);
  void open_queues();
  void on_queue_connect_done();
  void go_live();
  void record_round_trip(TimePoint sent);
  void schedule_keep_alive();
  void keep_alive_tick(TimePoint due);
  void send_keep_alive();
  void on_keep_alive(nvme::Status status);
  void poll_csts();
  void on_controller_status(const nvme::Cqe& cqe);
  void poll_usage();
  void on_usage(nvme::Status status);
  void on_async_event(const transport::Response& response);
  void read_log_page(std::uint8_t page);
  void fail(CardFault fault, const std::string& reason);
  void reconnect(CardFault fault, const std::string& reason);
  void record_fault(CardFault fault, const std::string& reason);
  void close_all(const std::string& reason);
  void on_queue_closed(std::uint64_t attempt);
  void schedule_reconnect();
  void cancel_timers();
  void release_admin_queue();

  NvmePath& path_;
  NvmeCard& card_;
  Reactor& reactor_;
  const NvmeCardConfig& config_;
  Backoff backoff_;

  Phase phase_{Phase::idle};
  bool stopping_{false};
  bool skip_backoff_{false};
  Probation probation_;
  std::uint64_t attempt_{0};
  bool was_live_{false};
  TimePoint live_since_{};

  std::optional<Address> address_;
  std::shared_ptr<transport::QueuePair> admin_;
  std::unique_ptr<BringUp> bring_up_;
  std::size_t queues_requested_{0};
  std::size_t queues_completed_{0};
  std::size_t queues_closing_{0};
  std::uint64_t connected_mask_{0};
  CardFault queue_connect_fault_{CardFault::none};
  std::string queue_connect_error_;

  TimerId attempt_timer_{0};  // connect_timeout
  TimerId step_timer_{0};     // CSTS.RDY poll or reconnect delay
  TimerId keep_alive_timer_{0};
  TimerId silence_timer_{0};
  TimePoint bring_up_sent_{};
  std::optional<TimePoint> keep_alive_sent_;
  bool csts_pending_{false};
  bool usage_pending_{false};
  bool notice_pending_{false};
  NamespaceNotices::Cursor last_notice_{};
  bool aer_due_{false};
  std::uint32_t keep_alives_outstanding_{0};
  std::uint32_t aborts_outstanding_{0};
  std::array<std::byte, 512> log_page_{};
  nvme::IdentifyKvNamespace usage_{};
};

}  // namespace akv::card
