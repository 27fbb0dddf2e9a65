// Target-side queue pair: the commands in progress on one connection, whatever its transport.
#pragma once

#include <atomic>
#include <cstdint>
#include <map>
#include <memory>
#include <mutex>
#include <new>
#include <optional>
#include <set>
#include <string_view>

#include "base/reactor.hpp"
#include "nvme/dhchap.hpp"
#include "nvme/kv.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/common/value.hpp"
#include "softcard/target/local_reader.hpp"
#include "softcard/target/peer.hpp"
#include "softcard/transport/transfers.hpp"

namespace akv::softcard {

class Connection;
class Controller;
class Target;
class Worker;

// A received command capsule.
struct Request {
  nvme::Sqe sqe{};
  SharedBytes data;                 // in-capsule data; null if discarded
  std::uint32_t data_bytes{0};      // in-capsule length, even if discarded
  SharedReservation reservation{};  // of a Store's `data`

  [[nodiscard]] std::span<const std::byte> view() const noexcept {
    return {data.get(), data == nullptr ? 0 : data_bytes};
  }
};

// A completion and its controller-to-host data.
struct Response {
  std::uint16_t cid{0};  // of the command; an injected fault may change the one in `cqe`
  nvme::Cqe cqe{};
  Payload data;
  bool bad_digest{false};  // injected fault
};

// The fields of Identify Controller that depend on the transport.
struct TransportLimits {
  std::uint32_t sgls{0};
  std::uint32_t in_capsule_bytes{0};
  std::uint8_t mdts{0};
  std::uint8_t msdbd{1};
};

// A command in the store or on another thread. Its memory stays charged to its host even if the connection
// closes meanwhile.
struct PendingCommand {
  Worker* worker{nullptr};
  std::shared_ptr<Peer> peer;
  std::uint64_t connection{0};
  std::uint64_t charged{0};  // bytes
  std::uint16_t cid{0};

  // Ends the command on `worker`, calls `respond` with its connection and schedules a flush. Closes the
  // connection on std::bad_alloc. Returns false if the connection is gone.
  template <typename Respond>
  bool finish(const Respond& respond) const noexcept;

 private:
  [[nodiscard]] Connection* release() const noexcept;
};

// Subclasses move capsules and data. They present every host buffer to the command handlers as a transport
// SGL, and the host-to-controller data of Fabrics commands as in-capsule data.
//
// A connection belongs to its worker's thread. The main thread may also call request_close(), has_ended()
// and the accessors up to established(), whose values only it sets.
class Connection : private Waiter {
 public:
  virtual ~Connection() = default;
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  [[nodiscard]] std::uint64_t id() const noexcept { return id_; }
  [[nodiscard]] Target& target() const noexcept { return target_; }
  [[nodiscard]] Worker& worker() const noexcept { return *worker_; }
  [[nodiscard]] Controller* controller() const noexcept { return controller_.get(); }
  [[nodiscard]] std::uint16_t qid() const noexcept { return qid_; }
  [[nodiscard]] Peer& peer() const noexcept { return *peer_; }
  // Returns true once the host has connected and authenticated, and so holds one of the card's slots.
  [[nodiscard]] bool established() const noexcept { return established_; }
  [[nodiscard]] virtual TransportLimits limits() const noexcept = 0;

  // Returns false if the connection has ended, or if a host that did not wait for the end of its handshake
  // has commands in progress.
  [[nodiscard]] bool can_move() const noexcept { return is_open() && pending_.empty() && delayed_.empty(); }
  // Hands the connection from the main thread to `worker`. It must not be on the call stack.
  void move_to(Worker& worker);
  // Closes the connection if a handshake or transfer has timed out. Called periodically.
  void check_deadlines(TimePoint now);

  // Queues a completion. `result` is DW0 and DW1.
  void respond(std::uint16_t cid, nvme::Status status, std::uint64_t result = 0);
  // Queues data and a successful completion.
  void respond_data(std::uint16_t cid, Payload data, std::uint64_t result = 0);

  // Sends what is queued. Required after responding from outside this connection's own event handler.
  virtual void flush() = 0;

  // Tracks a command submitted to the store that holds `bytes`, of which `fetched` came by a transfer.
  // Ends the connection and returns nullopt after request_close() or if the host overran its queue.
  [[nodiscard]] std::optional<PendingCommand> begin_pending(std::uint16_t cid, std::uint64_t bytes,
                                                            std::uint64_t fetched = 0);

  // Returns false if the card is at its connection limit. A refusal is final, because the check is slow.
  [[nodiscard]] bool may_connect();
  // Takes a slot if the host has just finished its handshake, or closes the connection if none is left.
  void establish();
  // Charges the host for a step of the key exchange. establish() refunds it.
  void charge_handshake(std::chrono::nanoseconds time) noexcept;
  // Binds the connection to a controller after Connect. `entries` is SQSIZE + 1.
  void attach(std::shared_ptr<Controller> controller, std::uint16_t qid, std::uint16_t entries,
              bool sq_flow_control);
  // Refuses everything but Authentication Send and Receive until `handshake` has succeeded.
  void require_authentication(const nvme::dhchap::ControllerHandshake& handshake) {
    handshake_.emplace(handshake);
  }
  // Null if the card requires no authentication.
  [[nodiscard]] nvme::dhchap::ControllerHandshake* handshake() noexcept {
    return handshake_ ? &*handshake_ : nullptr;
  }
  [[nodiscard]] bool authenticated() const noexcept { return !handshake_ || handshake_->authenticated(); }
  // Passes the drives to `socket`, in place of any earlier reader. After a failure, reads use the transport.
  void add_local_reader(Lender& lender, std::shared_ptr<UniqueFd> socket, const nvme::Token& card_proof);
  // Answers a Retrieve with its record's place. Returns false if the value must be sent instead.
  [[nodiscard]] bool lend(std::uint16_t cid, const nvme::KvCommand& command);
  // Runs a Retrieve or List as soon as it has a buffer.
  void begin_read(const BufferedCommand& read);
  // Starts a Store whose value is fetched from the host as soon as it has a buffer.
  void begin_store(std::uint16_t cid, const nvme::KvCommand& command);
  // Fails the Store and returns true if it still waits for a buffer.
  [[nodiscard]] bool abort_waiting_store(std::uint16_t cid);

  // Disconnects. The target destroys this object after the current callback.
  void close(std::string_view reason) noexcept;
  // Makes the worker close the connection. From the return on, it submits no Store or Delete.
  void request_close();
  // Makes request_close() wait. Hold it from begin_pending() until the store has taken a Store or Delete.
  [[nodiscard]] std::unique_lock<std::recursive_mutex> block_close() {
    return std::unique_lock(close_mutex_);
  }
  // Returns true if either side has disconnected, even if the worker has yet to notice.
  [[nodiscard]] bool has_ended();

 protected:
  enum class Phase : std::uint8_t { connect, live, terminating, closed };

  Connection(Target& target, std::uint64_t id, std::shared_ptr<Peer> peer);

  [[nodiscard]] Reactor& reactor() const noexcept;
  [[nodiscard]] Phase phase() const noexcept { return phase_; }
  [[nodiscard]] bool is_open() const noexcept { return phase_ == Phase::connect || phase_ == Phase::live; }
  // The memory that the transport holds for responses and partly received capsules.
  [[nodiscard]] std::uint64_t transport_bytes() const noexcept { return transport_bytes_; }
  void set_transport_bytes(std::uint64_t bytes);
  // Backpressure. Returns true if no command may start, because the connection or its host holds too much.
  // flush() is called when that may have changed. `resuming` halves the connection's limit.
  [[nodiscard]] bool must_wait(bool resuming = false);
  [[nodiscard]] std::chrono::milliseconds transfer_timeout(std::uint64_t bytes) const;

  // Returns null if an in-capsule value must wait. flush() is called when a repeated call will succeed.
  [[nodiscard]] SharedReservation reserve_capsule(std::uint32_t bytes) {
    return accounts_.capsules.reserve(bytes);
  }
  // Gives up that wait, so that no memory is set aside for a connection that cannot take it.
  void cancel_capsule() noexcept { accounts_.capsules.cancel(); }
  [[nodiscard]] bool has_transfers() const noexcept { return transfers_.size() > 0; }

  // Call once for each capsule received.
  void advance_sq_head() noexcept { sqhd_ = static_cast<std::uint16_t>((sqhd_ + 1U) % entries_); }
  void execute(const Request& request);
  // Returns null for an unknown tag.
  [[nodiscard]] Transfer* find_transfer(std::uint16_t tag) noexcept { return transfers_.find(tag); }
  // Stores the value that fetch_value() asked for.
  void finish_transfer(std::uint16_t tag);
  // Stops responding, and closes the connection after `timeout` unless the host does so first.
  void begin_termination(std::chrono::milliseconds timeout);
  // Closes as abruptly as the transport allows, which also frees the data that the kernel has yet to send.
  virtual void drop() { close("dropped"); }

 private:
  friend struct PendingCommand;

  // Queues a response for the next flush().
  virtual void send(Response response) = 0;
  // Queues a request for a Store's value. The transport fills `transfer.bytes`, then calls finish_transfer().
  virtual void fetch_value(std::uint16_t tag, const Transfer& transfer) = 0;
  // Ends the connection of a host that has more commands outstanding than its queue has entries.
  virtual void on_queue_overrun() = 0;
  virtual void check_transport_deadlines(TimePoint now) = 0;
  // Returns true if the transport waits for the host to send or to take data.
  [[nodiscard]] virtual bool waits_for_host() const noexcept = 0;
  // Returns the total bytes that the host has sent or taken.
  [[nodiscard]] virtual std::uint64_t moved_bytes() const noexcept = 0;
  // Remove the transport's descriptors from reactor(), or add them. The latter throws std::system_error.
  virtual void leave_reactor() noexcept = 0;
  virtual void join_reactor() = 0;
  // Called on the main thread, never during or after close_transport().
  [[nodiscard]] virtual bool host_has_disconnected() const noexcept = 0;
  // Afterwards the transport accesses no buffer.
  virtual void close_transport() noexcept = 0;

  void dispatch(const Request& request);
  void inject_fault(const Fault& fault, const Request& request);
  void dispatch_after(std::chrono::milliseconds delay, const Request& request);
  void set_closing() noexcept;
  void wake() override;
  void stop_waiting() noexcept;
  void resume() noexcept;
  void start_waiting_commands();
  [[nodiscard]] std::size_t outstanding() const noexcept;
  [[nodiscard]] bool check_stall();
  [[nodiscard]] std::optional<FaultKind> take_response_fault(std::uint16_t cid);
  void complete(std::uint16_t cid, nvme::Status status, std::uint64_t result, Payload data);
  void start_transfer(const BufferedCommand& store);

  Target& target_;
  Worker* worker_;
  std::uint64_t id_;
  std::shared_ptr<Peer> peer_;
  Phase phase_{Phase::connect};
  std::recursive_mutex close_mutex_;  // recursive because a command that completes at once may close
  std::atomic<bool> closing_{false};  // set under close_mutex_
  bool established_{false};
  bool refused_{false};
  std::uint64_t handshake_nanoseconds_{0};
  std::uint64_t transport_bytes_{0};
  PerBufferUse<BufferAccount> accounts_;
  BufferQueue waiting_reads_{accounts_.reads};
  BufferQueue waiting_stores_{accounts_.transfers};
  TransferTable transfers_;
  std::uint32_t stalled_checks_{0};  // consecutive ones; see check_stall()
  std::uint64_t moved_before_stall_{0};

  std::map<std::uint16_t, std::uint64_t> pending_;  // CID -> bytes held, for commands in the store
  std::uint64_t pending_bytes_{0};
  std::unique_ptr<DeferredTask> resume_task_;  // set while a worker has the connection

  std::shared_ptr<Controller> controller_;
  std::optional<nvme::dhchap::ControllerHandshake> handshake_;
  std::unique_ptr<LocalReader> local_reader_;
  std::uint16_t qid_{0};
  std::uint32_t entries_{1};  // submission queue size
  std::uint16_t sqhd_{0};
  bool sq_flow_control_{true};

  // Fault injection state.
  std::set<TimerId> delayed_;
  std::uint64_t delayed_bytes_{0};  // in-capsule data of delayed commands
  std::map<std::uint16_t, FaultKind> response_faults_;

  TimePoint phase_deadline_;
};

template <typename Respond>
bool PendingCommand::finish(const Respond& respond) const noexcept {
  auto* const origin = release();
  if (origin == nullptr) return false;
  try {
    respond(*origin);
  } catch (const std::bad_alloc&) {
    origin->close("out of memory");
  }
  return true;
}

}  // namespace akv::softcard
