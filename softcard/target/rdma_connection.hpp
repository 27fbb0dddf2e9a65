// NVMe/RDMA (NVMe RDMA Transport 1.0) on the target. The card reads and writes the host's memory, but the
// host has no access to the card's memory. Values are registered for the duration of a transfer and are not
// copied.
#pragma once

#include <array>
#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <vector>

#include "nvme/rdma.hpp"
#include "softcard/target/connection.hpp"
#include "verbs/connection.hpp"

namespace akv::softcard {

class RdmaConnection final : public Connection, private verbs::ConnectionHandler {
 public:
  // Accepts the connection `request` for a queue of `entries`. The host serves up to `max_reads` RDMA reads
  // at once. Throws std::system_error.
  RdmaConnection(Target& target, std::uint64_t id, std::shared_ptr<Peer> peer, verbs::CmId request,
                 std::uint16_t entries, std::uint8_t max_reads);
  ~RdmaConnection() override;

  [[nodiscard]] TransportLimits limits() const noexcept override;
  void flush() override;

 private:
  // In-capsule data limit, sized for an SGL segment. This memory is pinned for every queue entry, so the
  // limit is deliberately too small for most values.
  static constexpr std::uint32_t kInCapsuleBytes = 256;
  static constexpr std::uint32_t kMaxPosted = 128;  // operations on the send queue

  struct Capsule {
    nvme::Sqe sqe;
    std::array<std::byte, kInCapsuleBytes> data;
  };

  // Either writes `data` and sends `response`, or reads `data` and calls `on_read`.
  struct Operation {
    nvme::KeyedSgl host;
    Payload data;
    std::optional<nvme::Cqe> response{};
    std::function<void()> on_read{};
    verbs::MemoryRegion region{};
  };

  void on_cm_event(const verbs::CmEvent& event) override;
  void on_completion(const ibv_wc& completion) override;
  void on_polled() override { flush(); }
  void on_error(const std::exception& error) noexcept override { fail(error.what()); }

  void send(Response response) override;
  void fetch_value(std::uint16_t tag, const Transfer& transfer) override;
  void on_queue_overrun() override { fail("the host overran its queue"); }
  void check_transport_deadlines(TimePoint now) override;
  [[nodiscard]] bool waits_for_host() const noexcept override { return !operations_.empty(); }
  [[nodiscard]] std::uint64_t moved_bytes() const noexcept override { return moved_bytes_; }
  void leave_reactor() noexcept override { connection_.leave_reactor(); }
  void join_reactor() override { connection_.join_reactor(reactor()); }
  [[nodiscard]] bool host_has_disconnected() const noexcept override;
  void close_transport() noexcept override;

  void post_receive(std::size_t index);
  void receive_capsule(const ibv_wc& completion);
  void start(Request request);
  void fetch_fabrics_data(Request request);
  void read(std::uint16_t cid, const SharedBytes& to, std::uint32_t bytes, std::function<void()> done);
  void enqueue(Operation operation);
  void post_transfer(Operation& operation);
  void post_response(const nvme::Cqe& cqe, const nvme::KeyedSgl& host);
  void finish_operation();
  void fail(std::string_view reason) noexcept;

  std::vector<Capsule> capsules_;                  // receive buffers, one per queue entry
  std::array<nvme::Cqe, kMaxPosted> responses_{};  // ring of send buffers
  std::size_t responses_sent_{0};
  verbs::MemoryRegion capsule_region_;
  verbs::MemoryRegion response_region_;

  std::deque<Request> received_;                          // commands that have not started; see must_wait()
  std::map<std::uint16_t, nvme::KeyedSgl> host_buffers_;  // by CID; kept until the response is queued
  std::deque<Operation> operations_;                      // in order of completion
  std::size_t posted_{0};                                 // leading operations that are on the send queue
  std::optional<TimePoint> operation_deadline_;           // deadline of the first operation
  std::uint64_t moved_bytes_{0};                          // bytes transferred by completed operations
  std::atomic<bool> cm_established_{false};

  verbs::Connection connection_;
};

}  // namespace akv::softcard
