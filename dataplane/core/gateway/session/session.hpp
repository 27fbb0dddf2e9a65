// One client connection: its socket, shared memory and outstanding requests.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arena/lease.hpp"
#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/router.hpp"
#include "gateway/protocol/frame_reader.hpp"
#include "gateway/protocol/handshake.hpp"
#include "gateway/protocol/requests.hpp"
#include "gateway/protocol/send_queue.hpp"
#include "gateway/session/client_socket.hpp"
#include "gateway/session/region_table.hpp"
#include "gateway/session/shared_state.hpp"

namespace akv::gateway {

class Session;

// The services that a worker provides to its sessions.
class SessionHost {
 public:
  // Called when a session has closed. The host may destroy the session after the current event.
  virtual void session_closed(Session& session) noexcept = 0;
  // Returns the number of partitions of a card's key space, as set in the current slot plan.
  [[nodiscard]] virtual std::uint32_t num_dbs() const noexcept = 0;

 protected:
  ~SessionHost() = default;
};

// The worker's objects, which outlive its sessions.
struct SessionContext {
  Reactor& reactor;
  SharedState& shared;
  Counters& counters;
  SessionHost& host;
  Router& router;
};

// Used only on its worker's thread. The SessionHost owns the session, and is notified when it closes.
class Session final : private FdHandler, private RequestSink {
 public:
  // Starts reading. Throws std::system_error if the reactor cannot watch the socket.
  Session(const SessionContext& context, ClientSocket socket);
  ~Session();
  Session(const Session&) = delete;
  Session& operator=(const Session&) = delete;

  // True once HELLO has succeeded.
  [[nodiscard]] bool established() const noexcept { return namespace_counters_ != nullptr; }
  // Call every Limits::tick. May close the session.
  void check_timeouts();
  // Refuses new requests and closes once the outstanding ones are answered.
  void shut_down();
  // Cancels all requests and shuts down, unless the session authenticated with its namespace's current
  // secret.
  void check_secret();
  // Closes the socket at once, abandons the requests and notifies the host. Further calls do nothing.
  void close() noexcept;

 private:
  enum class State : std::uint8_t {
    hello,
    open,
    closing,  // sending a final ERROR and discarding input
    closed,
  };

  // Socket I/O and flow control.
  void on_events(std::uint32_t events) noexcept override;
  void read_some();
  void process_frames(std::size_t& budget);
  void resume_backlog();
  void discard_input();
  void flush();
  void extend_write_deadline(std::size_t bytes_sent);
  void update_interest();
  [[nodiscard]] bool may_process() const noexcept;
  [[nodiscard]] bool wants_input() const noexcept;
  void fail_stream(std::string_view message, std::uint64_t request_id = 0,
                   wire::FrameStatus status = wire::FrameStatus::bad_request);
  void begin_closing();
  // Aborts all requests without replying, revokes the lease and releases the shared memory.
  void abandon_requests() noexcept;
  void cancel_requests();
  void choose_budgets();

  // Request handling.
  // A parameter `tenant` is the full name of the frame's tenant, or empty.
  void handle(Frame frame);
  void dispatch(const Frame& frame, const std::string& tenant);
  void handle_hello(const Frame& frame);
  void open(const Frame& frame, const wire::Hello& hello, const HelloOutcome& outcome);
  void grant_features(const wire::Hello& hello, wire::Welcome& welcome);
  void grant_memory_tier(const wire::Hello& hello, wire::Welcome& welcome);
  [[nodiscard]] UniqueFd grant_arena(std::uint64_t requested, wire::Welcome& welcome);
  void handle_transfer(const Frame& frame, Op op, const std::string& tenant);
  [[nodiscard]] std::span<std::byte> inline_values(Request& request, const TransferBody& body,
                                                   const Frame& frame);
  void refuse_large_values(Request& request) const;
  void limit_write_rate(Request& request);
  void handle_keys(const Frame& frame, Op op, const std::string& tenant);
  [[nodiscard]] bool is_prompt_lookup(const wire::Header& header) const noexcept;
  void handle_cancel(const Frame& frame);
  void handle_report(const Frame& frame, const std::string& tenant);
  void handle_announce(const Frame& frame);
  void handle_clear(const Frame& frame, const std::string& tenant);
  void refuse_clear(const Frame& frame, const std::string& tenant);
  void confirm_saved_clears();
  void handle_stats(const Frame& frame, const std::string& tenant);
  void handle_register(const Frame& frame);
  [[nodiscard]] bool add_region(const Frame& frame);
  void reject_descriptor();
  [[nodiscard]] Request* find_outstanding(std::uint64_t request_id) const noexcept;
  [[nodiscard]] std::unique_ptr<Request> admit(const Frame& frame, Op op, const std::string& tenant);
  [[nodiscard]] const std::shared_ptr<const Keyspace>& keyspace();
  [[nodiscard]] std::shared_ptr<const Keyspace> admit_tenant(const Frame& frame, const std::string& tenant);
  [[nodiscard]] std::shared_ptr<Tenant> use_tenant(const std::string& tenant);
  [[nodiscard]] KeyspaceSpec keyspace_spec(const std::string& name) const;
  void start(std::unique_ptr<Request> request, std::uint64_t bytes);
  void request_finished(Request& request) override;
  void request_released(Request& request) override;

  std::span<std::byte> reply(const wire::Header& request, std::size_t body_bytes);
  void refuse(const wire::Header& request, wire::FrameStatus status, std::string_view message,
              NamespaceCounters* counters = nullptr);
  void send_error(std::uint64_t request_id, wire::FrameStatus status, std::string_view message);
  [[nodiscard]] const Limits& limits() const noexcept { return context_.shared.limits; }
  [[nodiscard]] bool has_secret() const noexcept { return !handshake_secrets_->empty(); }

  SessionContext context_;
  ClientSocket socket_;
  State state_{State::hello};
  bool shutting_down_{false};
  std::uint64_t id_;
  std::shared_ptr<const Secrets> handshake_secrets_;
  Handshake handshake_;
  FrameReader reader_;
  SendQueue output_;
  std::uint32_t interest_;
  bool backlog_{false};  // received frames are waiting to be processed, so the socket is not read
  TimerId backlog_timer_{0};

  std::string namespace_name_;
  std::uint16_t version_{0};
  std::shared_ptr<NamespaceCounters> namespace_counters_;
  bool matches_prefixes_{false};  // the client has sent an EXISTS with kPrefixOnly
  bool has_immutable_values_{false};
  bool uses_memory_{false};
  bool reports_memory_keys_{false};    // in the reply to EXISTS
  bool reports_accepted_keys_{false};  // in the reply to a PUT with wire::kMemoryOnly
  kv::Secret secret_{};
  Budgets budgets_;
  std::shared_ptr<const Keyspace> keyspace_;
  KeyspaceSpec keyspace_spec_;
  std::uint64_t generation_changes_{0};
  std::shared_ptr<Namespace> namespace_;
  std::deque<std::pair<std::uint64_t, wire::Header>> unsaved_clears_;  // sequence number and CLEAR request
  TimerId clear_timer_{0};
  ByNamespace uncleared_tenants_;  // the key generation of each tenant whose CLEAR was refused

  bool regions_granted_{false};
  std::shared_ptr<arena::Lease> lease_;  // set while a local session is open
  RegionTable regions_;

  // Each request is owned by its coroutine, and stays valid until request_released().
  std::vector<Request*> outstanding_;
  std::vector<Request*> unreleased_;  // answered, but a card may still access their buffers
  std::uint64_t outstanding_entries_{0};
  std::uint64_t outstanding_inline_bytes_{0};

  TimePoint state_since_;
  std::optional<TimePoint> frame_since_;     // arrival of an incomplete frame's first byte
  std::optional<TimePoint> write_deadline_;  // set while the socket is full
  std::optional<TimePoint> revoked_since_;
  DeferredTask flush_;
};

}  // namespace akv::gateway
