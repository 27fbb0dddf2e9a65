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
#include "nvme/connect.hpp"
#include "nvme/dhchap.hpp"
#include "nvme/kv.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/common/value.hpp"
#include "softcard/target/local_host.hpp"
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
  SharedBytes data;                       // in-capsule data; null if discarded
  std::uint32_t data_bytes{0};            // in-capsule length, even if discarded
  SharedReservation reservation{};        // buffer budget reserved for a Store's `data`
  std::shared_ptr<LocalSource> source{};  // of a local write; null if the card cannot accept it

  [[nodiscard]] std::span<const std::byte> view() const noexcept {
    return {data.get(), data == nullptr ? 0 : data_bytes};
  }
};

// A completion and its controller-to-host data.
struct Response {
  std::uint16_t cid{0};  // the command's real ID; an injected fault may change `cqe.cid`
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

// A command that is executing in the store or on another thread. The command's memory stays charged to its
// host even if the connection closes meanwhile.
struct PendingCommand {
  Worker* worker{nullptr};
  std::shared_ptr<Peer> peer;
  std::uint64_t connection{0};
  std::uint64_t charged{0};  // bytes
  std::uint16_t cid{0};

  // Completes the command: calls `respond` with the command's connection and schedules a flush. Must run on
  // the thread of `worker`. Closes the connection on std::bad_alloc. Returns false if the connection no
  // longer exists.
  template <typename Respond>
  bool finish(const Respond& respond) const noexcept;

 private:
  [[nodiscard]] Connection* release() const noexcept;
};

// Each subclass implements one transport, and converts its commands to the form that NVMe/TCP uses. The
// command handlers thus see every host buffer as a transport SGL, and the host-to-controller data of Fabrics
// commands as in-capsule data.
//
// A connection is used on its worker's thread. The main thread may also call request_close(), has_ended() and
// the accessors from id() to established(), because only the main thread changes those accessors' values.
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
  // Returns true once the host has connected and authenticated. The connection then occupies one of the
  // card's `max_connections` connection slots.
  [[nodiscard]] bool established() const noexcept { return established_; }
  [[nodiscard]] virtual TransportLimits limits() const noexcept = 0;

  // Returns true if move_to() may be called: the connection is open and has no commands in progress. Commands
  // can be in progress if the host sent them before its handshake completed.
  [[nodiscard]] bool can_move() const noexcept { return is_open() && pending_.empty() && delayed_.empty(); }
  // Moves the connection from the main thread to `worker`. No other method of the connection may be on the
  // call stack.
  void move_to(Worker& worker);
  // Closes the connection if a handshake or transfer has timed out. Called periodically.
  void check_deadlines(TimePoint now);

  // Queues a completion. `result` fills the completion's command-specific dwords, DW0 and DW1.
  void respond(std::uint16_t cid, nvme::Status status, std::uint64_t result = 0);
  // Queues data and a successful completion. `accepted` is the time of a retrieved value.
  void respond_data(std::uint16_t cid, Payload data, std::uint64_t result = 0,
                    CardTime accepted = kUnknownTime);

  // Sends the queued responses. Required after responding from outside this connection's own event handler.
  virtual void flush() = 0;

  // Starts tracking an asynchronous command, and charges its `bytes` of memory to the host's quota. `fetched`
  // is the part of `bytes` that was not in the capsule. Only the remainder also counts towards the
  // connection's memory limit in must_wait().
  //
  // After request_close(), or if the host overran its queue, terminates the connection and returns nullopt.
  [[nodiscard]] std::optional<PendingCommand> begin_pending(std::uint16_t cid, std::uint64_t bytes,
                                                            std::uint64_t fetched = 0);

  // Returns false if the card is at its connection limit. After one refusal, the result stays false for this
  // connection, so that repeated Connect commands do not repeat the slow check.
  [[nodiscard]] bool may_connect();
  // Marks the connection as established if the host has just finished its handshake. Closes the connection
  // instead if the card is at its connection limit.
  void establish();
  // Charges the duration of a key exchange step to the host's quota. establish() refunds the time.
  void charge_handshake(std::chrono::nanoseconds time) noexcept;
  // Binds the connection to a controller after Connect. `entries` is the size of the submission queue.
  // Without `sq_flow_control`, completions do not report the queue's head.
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
  // Enables local reads and writes by sending the drives' descriptors over `socket`, which replaces any
  // earlier socket. `card_proof` authenticates the card to the gateway. If the setup fails, values use the
  // NVMe transport.
  void add_local_host(Lender& lender, std::shared_ptr<UniqueFd> socket, const nvme::Token& card_proof);
  // Lends the record, and answers the Retrieve with the record's location on the drives. Returns false if the
  // card must handle the Retrieve normally.
  [[nodiscard]] bool lend(std::uint16_t cid, const nvme::KvCommand& command);
  // Runs a Retrieve or List as soon as a buffer is available.
  void begin_read(const BufferedCommand& read);
  // Queues a Store, and fetches its value from the host as soon as a buffer is available.
  void begin_store(const BufferedCommand& store);
  // Aborts the Store `cid` if it is still waiting for a buffer. Returns true if the Store was aborted.
  [[nodiscard]] bool abort_waiting_store(std::uint16_t cid);

  // Disconnects. The target destroys this object after the current callback.
  void close(std::string_view reason) noexcept;
  // Requests that the worker close the connection. After this call returns, the connection submits no further
  // Store or Delete.
  void request_close();
  // Returns a lock that blocks request_close(). Hold the lock from begin_pending() until the Store or Delete
  // has been submitted to the store.
  [[nodiscard]] std::unique_lock<std::recursive_mutex> block_close() {
    return std::unique_lock(close_mutex_);
  }
  // Returns true if either side has disconnected, even if the worker has not processed the disconnect yet.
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
  // Applies backpressure. Returns true if no command may start, because the connection exceeds its memory
  // limit or the host has exhausted a quota. flush() is called when the result may have changed. `resuming`
  // halves the connection's limit, for hysteresis.
  [[nodiscard]] bool must_wait(bool resuming = false);
  [[nodiscard]] std::chrono::milliseconds transfer_timeout(std::uint64_t bytes) const;

  // Reserves memory for an in-capsule value. Returns null if the connection must wait, in which case flush()
  // is called once a retry will succeed.
  [[nodiscard]] SharedReservation reserve_capsule(std::uint32_t bytes) {
    return accounts_.capsules.reserve(bytes);
  }
  // Cancels a waiting reserve_capsule(), so that no memory is reserved for a connection that cannot use it.
  void cancel_capsule() noexcept { accounts_.capsules.cancel(); }
  [[nodiscard]] bool has_transfers() const noexcept { return transfers_.size() > 0; }

  // Returns the SQHD field for a completion.
  [[nodiscard]] std::uint16_t sq_head() const noexcept {
    return sq_flow_control_ ? sqhd_ : nvme::kSqhdDisabled;
  }
  // Call once for each capsule received.
  void advance_sq_head() noexcept { sqhd_ = static_cast<std::uint16_t>((sqhd_ + 1U) % entries_); }
  void execute(Request request);
  // Returns null for an unknown tag.
  [[nodiscard]] Transfer* find_transfer(std::uint16_t tag) noexcept { return transfers_.find(tag); }
  // Stores a value whose transfer, started by fetch_value(), has completed.
  void finish_transfer(std::uint16_t tag);
  // Stops responding, and closes the connection after `timeout` unless the host closes it first.
  void begin_termination(std::chrono::milliseconds timeout);
  // Closes as abruptly as the transport allows, which also frees the data that the kernel has yet to send.
  virtual void drop() { close("dropped"); }

 private:
  friend struct PendingCommand;

  // Queues a response for the next flush().
  virtual void send(Response response) = 0;
  // Queues a request for a Store's value. The transport fills `transfer.bytes`, then calls finish_transfer().
  virtual void fetch_value(std::uint16_t tag, const Transfer& transfer) = 0;
  // Terminates the connection of a host that has more commands outstanding than its queue has entries.
  virtual void on_queue_overrun() = 0;
  virtual void check_transport_deadlines(TimePoint now) = 0;
  // Returns true if the transport is waiting for the host to send or receive data.
  [[nodiscard]] virtual bool waits_for_host() const noexcept = 0;
  // Returns the total bytes that the host has sent and received.
  [[nodiscard]] virtual std::uint64_t moved_bytes() const noexcept = 0;
  // leave_reactor() removes the transport's descriptors from reactor(). join_reactor() adds them, and throws
  // std::system_error on failure.
  virtual void leave_reactor() noexcept = 0;
  virtual void join_reactor() = 0;
  // Called on the main thread, never during or after close_transport().
  [[nodiscard]] virtual bool host_has_disconnected() const noexcept = 0;
  // After this call, the transport no longer accesses any buffer.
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
  void complete(std::uint16_t cid, nvme::Status status, std::uint64_t result, Payload data,
                CardTime accepted = kUnknownTime);
  void start_transfer(const BufferedCommand& store);

  Target& target_;
  Worker* worker_;
  std::uint64_t id_;
  std::shared_ptr<Peer> peer_;
  Phase phase_{Phase::connect};
  // Recursive, because a command that completes synchronously may call close() while block_close() is held.
  std::recursive_mutex close_mutex_;
  std::atomic<bool> closing_{false};  // set under close_mutex_
  bool established_{false};
  bool refused_{false};
  std::uint64_t handshake_nanoseconds_{0};
  std::uint64_t transport_bytes_{0};
  PerBufferUse<BufferAccount> accounts_;
  BufferQueue waiting_reads_{accounts_.reads};
  BufferQueue waiting_stores_{accounts_.transfers};
  TransferTable transfers_;
  std::uint32_t stalled_checks_{0};  // consecutive check_stall() calls that saw too little progress
  std::uint64_t moved_before_stall_{0};

  std::map<std::uint16_t, std::uint64_t> pending_;  // CID -> bytes held, for commands in the store
  std::uint64_t pending_bytes_{0};
  std::unique_ptr<DeferredTask> resume_task_;  // null while the connection moves between workers

  std::shared_ptr<Controller> controller_;
  std::optional<nvme::dhchap::ControllerHandshake> handshake_;
  std::unique_ptr<LocalHost> local_host_;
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
