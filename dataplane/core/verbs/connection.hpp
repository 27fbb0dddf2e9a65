// Reliable RDMA connections on a reactor, set up with librdmacm. Failures throw std::system_error.
#pragma once

#include <cstddef>
#include <cstdint>
#include <exception>
#include <optional>
#include <vector>

#include "base/reactor.hpp"
#include "verbs/device.hpp"

namespace akv::verbs {

using EventChannel = Handle<rdma_event_channel, ::rdma_destroy_event_channel>;
using CmId = Handle<rdma_cm_id, ::rdma_destroy_id>;

// A copy of an rdma_cm_event. The original is acknowledged at once, because an rdma_cm_id cannot be destroyed
// while it has unacknowledged events.
struct CmEvent {
  rdma_cm_event_type type{};
  int status{0};
  rdma_cm_id* id{nullptr};
  std::uint8_t initiator_depth{0};  // concurrent RDMA reads that the peer can serve
  std::vector<std::byte> private_data;
};

// Returns a non-blocking channel.
[[nodiscard]] EventChannel create_event_channel();
[[nodiscard]] CmId create_id(const EventChannel& channel);
// Returns nullopt if no event is waiting.
[[nodiscard]] std::optional<CmEvent> next_event(const EventChannel& channel);

// Callbacks may close the connection, but must not destroy it.
class ConnectionHandler {
 public:
  virtual void on_cm_event(const CmEvent& event) = 0;
  virtual void on_completion(const ibv_wc& completion) = 0;
  // Called after each batch of completions.
  virtual void on_polled() = 0;
  // Called when polling or another callback has thrown. Must close the connection.
  virtual void on_error(const std::exception& error) noexcept = 0;

 protected:
  ~ConnectionHandler() = default;
};

// One queue pair with its own completion queue and event channel.
// Used only on the thread of its reactor. The reactor and the handler must outlive it.
class Connection final : private FdHandler {
 public:
  Connection(Reactor& reactor, ConnectionHandler& handler) : reactor_(&reactor), handler_(handler) {}
  ~Connection() { close(); }
  Connection(const Connection&) = delete;
  Connection& operator=(const Connection&) = delete;

  // Takes ownership of the ID of an incoming connection request. If `request` is empty, creates an ID for an
  // outgoing connection.
  void open(CmId request = {});
  [[nodiscard]] rdma_cm_id* id() const noexcept { return id_.get(); }

  // Requires a resolved address. The arguments are the limits on outstanding work requests.
  void create_queue_pair(std::uint32_t sends, std::uint32_t receives);
  // Valid after create_queue_pair().
  [[nodiscard]] Device& device() const noexcept { return *device_; }

  // The post functions require create_queue_pair(). A buffer must stay registered until its work request has
  // completed, or until close(). `id` becomes the wr_id of the completion.
  void post_receive(std::uint64_t id, ibv_sge buffer);
  void post_send(ibv_send_wr request);
  void post_send(ibv_send_wr request, ibv_sge buffer);

  // To move the connection to another thread after create_queue_pair(), call leave_reactor() on the old
  // thread and join_reactor() on the new thread. Events that arrive in between are not lost.
  void leave_reactor() noexcept;
  void join_reactor(Reactor& reactor);

  // Moves the queue pair to the error state, in which it executes nothing, and notifies the peer.
  void disconnect() noexcept;
  // Disconnects and destroys the queue pair. Afterwards there is no memory access and no callback.
  void close() noexcept;

 private:
  // A separate handler for the connection manager's event channel, so that the I/O path needs no system call
  // to check that channel.
  struct CmHandler final : FdHandler {
    explicit CmHandler(Connection& connection) : owner(connection) {}
    void on_events(std::uint32_t events) noexcept override;
    Connection& owner;
  };

  void on_events(std::uint32_t events) noexcept override;
  void poll();

  Reactor* reactor_;
  ConnectionHandler& handler_;
  CmHandler cm_handler_{*this};
  Device* device_{nullptr};
  EventChannel events_;
  CmId id_;
  Handle<ibv_comp_channel, ::ibv_destroy_comp_channel> notifications_;
  Handle<ibv_cq, ::ibv_destroy_cq> completions_;
};

}  // namespace akv::verbs
