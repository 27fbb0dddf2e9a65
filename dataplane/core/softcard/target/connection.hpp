// Target-side queue pair: one NVMe/TCP connection and the commands in progress on it.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string_view>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "nvme/kv.hpp"
#include "nvme/pdu.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/transport/receiver.hpp"
#include "softcard/transport/transfers.hpp"
#include "softcard/transport/tx_queue.hpp"

namespace akv::softcard {

class Controller;
class Target;

// A received command capsule.
struct Request {
  nvme::Sqe sqe{};
  SharedBytes data;             // in-capsule data; null if discarded
  std::uint32_t data_bytes{0};  // in-capsule length, even if discarded

  [[nodiscard]] std::span<const std::byte> view() const noexcept {
    return {data.get(), data == nullptr ? 0 : data_bytes};
  }
};

class Connection final : public FdHandler, public BudgetWaiter {
 public:
  Connection(Target& target, UniqueFd socket, std::uint64_t id);
  ~Connection();
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  [[nodiscard]] std::uint64_t id() const noexcept { return id_; }
  [[nodiscard]] Target& target() const noexcept { return target_; }
  [[nodiscard]] Controller* controller() const noexcept { return controller_; }
  [[nodiscard]] std::uint16_t qid() const noexcept { return qid_; }

  void on_events(std::uint32_t events) noexcept override;
  bool on_budget_available() override;
  // Closes the connection if a handshake or transfer has timed out. Called periodically.
  void check_deadlines(TimePoint now);

  // Queues a completion. `result` is DW0 and DW1.
  void respond(std::uint16_t cid, nvme::Status status, std::uint64_t result = 0);
  // Queues C2HData and a completion. The SUCCESS flag is not used, because Retrieve returns the value size in
  // DW0.
  void respond_data(std::uint16_t cid, TxQueue::Payload data, std::uint64_t result = 0);

  // Sends queued PDUs. Required after responding from outside this connection's own event handler.
  void flush();

  // Tracks a command submitted to the store that holds `bytes` outside the receive budget. Terminates the
  // connection and returns false if the host has overrun its queue.
  [[nodiscard]] bool begin_pending(std::uint16_t cid, std::uint64_t bytes);
  // Stops tracking the command and schedules a flush.
  void end_pending(std::uint16_t cid);
  // Returns bytes to the receive budget.
  void release(std::uint32_t bytes) { transfers_.release(bytes); }

  // Binds the connection to a controller after Connect. `entries` is SQSIZE + 1.
  void attach(Controller& controller, std::uint16_t qid, std::uint16_t entries, bool sq_flow_control);
  // Starts a Store that needs an R2T, which is sent as soon as the receive budget allows.
  void begin_store(std::uint16_t cid, const nvme::KvCommand& command);
  [[nodiscard]] bool abort_waiting_store(std::uint16_t cid) { return transfers_.cancel_waiting(cid); }

  // Closes the socket. The target destroys this object after the current callback.
  void close(std::string_view reason) noexcept;

 private:
  // Backpressure threshold: stop reading commands while pending commands and responses hold more memory than
  // this.
  static constexpr std::uint64_t kMaxBufferedBytes = std::uint64_t{16} << 20U;

  enum class Phase : std::uint8_t { initialize, connect, live, terminating, closed };

  void handle_events(std::uint32_t events);
  void receive();
  void process();
  [[nodiscard]] bool process_one();
  void handle_pdu(const nvme::PduHeader& header);
  void initialize(const nvme::PduHeader& header);
  void begin_capsule(const nvme::PduHeader& header);
  [[nodiscard]] bool needs_capsule_data(std::uint32_t capsule_data) const;
  void end_capsule() noexcept;
  void begin_h2c_data(const nvme::PduHeader& header);
  void end_data();
  void end_h2c_data(std::uint16_t tag);
  [[nodiscard]] bool check_data_digest();
  void execute(const Request& request);
  void dispatch(const Request& request);
  void inject_fault(const Fault& fault, const Request& request);
  void dispatch_after(std::chrono::milliseconds delay, const Request& request);
  void half_close();
  void flush_responses() noexcept;
  [[nodiscard]] std::uint64_t held_bytes() const noexcept {
    return tx_.held() + pending_bytes_ + delayed_bytes_;
  }
  [[nodiscard]] std::optional<FaultKind> take_response_fault(std::uint16_t cid);
  void push_response(std::uint16_t cid, nvme::Status status, std::uint64_t result);
  void send_r2t(std::uint16_t tag);

  void update_interest();
  void terminate(const nvme::FatalError& error, std::span<const std::byte> header);
  void drain();
  void update_pdu_deadline(TimePoint now);
  [[nodiscard]] std::chrono::milliseconds transfer_timeout(std::uint64_t bytes) const;

  [[nodiscard]] bool is_open() const noexcept {
    return phase_ != Phase::terminating && phase_ != Phase::closed;
  }

  Target& target_;
  UniqueFd socket_;
  std::uint64_t id_;
  Phase phase_{Phase::initialize};
  std::uint32_t interest_{0};
  bool paused_{false};  // see kMaxBufferedBytes

  nvme::ReceiveRules rules_;
  nvme::Framing send_framing_{};
  Receiver rx_;
  TxQueue tx_;
  TransferTable transfers_;
  Request request_{};                     // capsule being received
  std::uint32_t capsule_bytes_{0};        // budget charged for request_
  std::optional<std::uint16_t> h2c_tag_;  // TTAG of the H2CData being received
  std::uint32_t h2c_bytes_{0};

  std::map<std::uint16_t, std::uint64_t> pending_;  // CID -> bytes held, for commands in the store
  std::uint64_t pending_bytes_{0};
  DeferredTask flush_task_;

  Controller* controller_{nullptr};
  std::uint16_t qid_{0};
  std::uint32_t entries_{1};  // submission queue size
  std::uint16_t sqhd_{0};
  bool sq_flow_control_{true};

  // Fault injection state.
  std::set<TimerId> delayed_;
  std::uint64_t delayed_bytes_{0};  // in-capsule data of delayed commands
  std::map<std::uint16_t, FaultKind> response_faults_;

  TimePoint phase_deadline_;
  std::optional<TimePoint> pdu_deadline_;
  std::optional<TimePoint> tx_deadline_;
  std::uint64_t tx_sent_{0};
};

}  // namespace akv::softcard
