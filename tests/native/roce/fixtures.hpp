// Fixtures for tests in the soft-RoCE guest, which tests/lab/test_nvme_rdma.py starts.
#pragma once

#include <arpa/inet.h>
#include <sys/mman.h>

#include <deque>

#include "lab/fixtures.hpp"
#include "nvme/rdma.hpp"
#include "verbs/connection.hpp"

namespace akv::lab {

template <typename Condition>
[[nodiscard]] bool run_until(Reactor& reactor, Condition done) {
  const Deadline deadline(monotonic_now(), kTimeout);
  while (!done()) {
    if (deadline.passed(monotonic_now())) return false;
    reactor.run_once(std::chrono::milliseconds(10));
  }
  return true;
}

// Ways to expose a buffer to the target.
enum class Access : std::uint8_t { window, region };

inline std::string access_name(const ::testing::TestParamInfo<Access>& info) {
  return info.param == Access::window ? "Window" : "Region";
}

// Zeroed memory. For Access::window it is registered in advance, like an arena.
class Memory {
 public:
  Memory(Queue& queue, Access access, std::size_t size)
      : mapping_(::mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0),
                 [size](void* start) { ::munmap(start, size); }),
        bytes_(static_cast<std::byte*>(mapping_.get()), size) {
    if (access == Access::window) registered_.emplace(bytes_, mapping_, *queue.transport().dma_domain());
  }
  [[nodiscard]] std::span<std::byte> bytes() const { return bytes_; }
  [[nodiscard]] iovec part(std::size_t offset, std::size_t size) const { return {&bytes_[offset], size}; }

 private:
  std::shared_ptr<void> mapping_;
  std::span<std::byte> bytes_;
  std::optional<DmaMemory> registered_;
};

// Either end of an RDMA connection, free to break the NVMe protocol.
class RawPeer final : private verbs::ConnectionHandler {
 public:
  static constexpr std::byte kPattern{0x5A};

  explicit RawPeer(Reactor& reactor) : reactor_(reactor), connection_(reactor, *this) {}

  void accept(verbs::CmId request) {
    connection_.open(std::move(request));
    auto parameters = prepare();
    verbs::check(::rdma_accept(connection_.id(), &parameters), "rdma_accept");
  }
  // Returns the event that establishes or rejects the connection.
  verbs::CmEvent connect(const Address& address, const nvme::RdmaRequest& request) {
    connection_.open();
    verbs::check(
        ::rdma_resolve_addr(connection_.id(), nullptr, const_cast<sockaddr*>(address.get()), kResolveMs),
        "rdma_resolve_addr");
    next_event();
    verbs::check(::rdma_resolve_route(connection_.id(), kResolveMs), "rdma_resolve_route");
    next_event();
    auto parameters = prepare();
    parameters.private_data = &request;
    parameters.private_data_len = sizeof request;
    verbs::check(::rdma_connect(connection_.id(), &parameters), "rdma_connect");
    return next_event();
  }

  verbs::CmEvent next_event() { return take(events_); }
  template <nvme::WireStruct T>
  T receive() {
    return nvme::read_wire<T>(slots_[take(received_)]);
  }

  ibv_wc_status send(std::span<const std::byte> message) {
    std::ranges::copy(message, slots_.back().begin());
    ibv_send_wr request{};
    request.opcode = IBV_WR_SEND;
    return execute(request, message.size());
  }
  // Writes kPattern to the block, or reads it.
  ibv_wc_status transfer(ibv_wr_opcode opcode, const nvme::KeyedBlock& block) {
    slots_.back().fill(kPattern);
    ibv_send_wr request{};
    request.opcode = opcode;
    request.wr.rdma = {.remote_addr = block.address, .rkey = block.key};
    return execute(request, block.length);
  }

 private:
  static constexpr int kResolveMs = 2000;
  static constexpr std::uint32_t kReceives = 8;  // never replenished

  rdma_conn_param prepare() {
    connection_.create_queue_pair(1, kReceives);
    region_ = connection_.device().register_memory(std::as_bytes(std::span(slots_)), IBV_ACCESS_LOCAL_WRITE);
    for (std::size_t slot = 0; slot < kReceives; ++slot)
      connection_.post_receive(slot, verbs::local_buffer(region_, slots_[slot]));
    rdma_conn_param parameters{};
    parameters.initiator_depth = 1;
    parameters.responder_resources = 1;
    parameters.retry_count = parameters.rnr_retry_count = 7;
    return parameters;
  }
  ibv_wc_status execute(ibv_send_wr request, std::size_t bytes) {
    request.wr_id = kReceives;
    request.send_flags = IBV_SEND_SIGNALED;
    connection_.post_send(request, verbs::local_buffer(region_, std::span(slots_.back()).first(bytes)));
    return take(sent_);
  }
  template <typename T>
  T take(std::deque<T>& queue) {
    if (!run_until(reactor_, [&] { return !queue.empty(); })) throw std::runtime_error("RawPeer timed out");
    T first = queue.front();
    queue.pop_front();
    return first;
  }

  void on_cm_event(const verbs::CmEvent& event) override {
    events_.push_back(event);
    if (event.type == RDMA_CM_EVENT_DISCONNECTED) connection_.disconnect();  // fails unfinished work requests
  }
  void on_completion(const ibv_wc& completion) override {
    if (completion.wr_id == kReceives) return sent_.push_back(completion.status);
    if (completion.status == IBV_WC_SUCCESS) received_.push_back(completion.wr_id);
  }
  void on_polled() override {}
  void on_error(const std::exception& error) noexcept override {
    ADD_FAILURE() << error.what();
    connection_.close();
  }

  Reactor& reactor_;
  std::array<std::array<std::byte, 1024>, kReceives + 1> slots_{};  // the last is for sending
  verbs::MemoryRegion region_;
  std::deque<verbs::CmEvent> events_;
  std::deque<std::size_t> received_;
  std::deque<ibv_wc_status> sent_;
  verbs::Connection connection_;
};

}  // namespace akv::lab
