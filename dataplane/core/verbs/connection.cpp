#include "verbs/connection.hpp"

#include <fcntl.h>
#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cerrno>
#include <utility>

namespace akv::verbs {
namespace {

constexpr int kPollBatch = 32;

void set_nonblocking(int fd) {
  check(::fcntl(fd, F_SETFL, O_NONBLOCK), "fcntl");
}

// Spreads completion interrupts over the device's vectors.
int next_vector(const ibv_context& context) noexcept {
  static std::atomic<std::uint16_t> queues{0};
  return queues++ % std::max(context.num_comp_vectors, 1);
}

}  // namespace

EventChannel create_event_channel() {
  EventChannel channel(checked(::rdma_create_event_channel(), "rdma_create_event_channel"));
  set_nonblocking(channel->fd);
  return channel;
}

CmId create_id(const EventChannel& channel) {
  rdma_cm_id* id = nullptr;
  check(::rdma_create_id(channel.get(), &id, nullptr, RDMA_PS_TCP), "rdma_create_id");
  return CmId(id);
}

std::optional<CmEvent> next_event(const EventChannel& channel) {
  rdma_cm_event* received = nullptr;
  const int result = ::rdma_get_cm_event(channel.get(), &received);
  if (result != 0 && errno == EAGAIN) return std::nullopt;
  check(result, "rdma_get_cm_event");
  const Handle<rdma_cm_event, ::rdma_ack_cm_event> event(received);
  const auto& peer = event->param.conn;
  const auto* const data = static_cast<const std::byte*>(peer.private_data);
  return CmEvent{.type = event->event,
                 .status = event->status,
                 .id = event->id,
                 .initiator_depth = peer.initiator_depth,
                 .private_data = {data, data + peer.private_data_len}};
}

void Connection::open(CmId request) {
  events_ = create_event_channel();
  if (request) check(::rdma_migrate_id(request.get(), events_.get()), "rdma_migrate_id");
  id_ = request ? std::move(request) : create_id(events_);
  reactor_->add(events_->fd, EPOLLIN, cm_handler_);
}

void Connection::create_queue_pair(std::uint32_t sends, std::uint32_t receives) {
  ibv_context* const context = id_->verbs;
  device_ = &Device::of(context);
  notifications_.reset(checked(::ibv_create_comp_channel(context), "ibv_create_comp_channel"));
  set_nonblocking(notifications_->fd);
  const auto entries = static_cast<int>(sends + receives);
  completions_.reset(
      checked(::ibv_create_cq(context, entries, nullptr, notifications_.get(), next_vector(*context)),
              "ibv_create_cq"));
  check(::ibv_req_notify_cq(completions_.get(), 0), "ibv_req_notify_cq");
  reactor_->add(notifications_->fd, EPOLLIN, *this);

  ibv_qp_init_attr attributes{};
  attributes.qp_type = IBV_QPT_RC;
  attributes.send_cq = attributes.recv_cq = completions_.get();
  attributes.cap = {.max_send_wr = sends,
                    .max_recv_wr = receives,
                    .max_send_sge = 1,
                    .max_recv_sge = 1,
                    .max_inline_data = 0};
  check(::rdma_create_qp(id(), device_->protection_domain(), &attributes), "rdma_create_qp");
}

void Connection::post_receive(std::uint64_t id, ibv_sge buffer) {
  ibv_recv_wr request{.wr_id = id, .next = nullptr, .sg_list = &buffer, .num_sge = 1};
  ibv_recv_wr* failed = nullptr;
  check(::ibv_post_recv(id_->qp, &request, &failed), "ibv_post_recv");
}

void Connection::post_send(ibv_send_wr request) {
  ibv_send_wr* failed = nullptr;
  check(::ibv_post_send(id_->qp, &request, &failed), "ibv_post_send");
}

void Connection::post_send(ibv_send_wr request, ibv_sge buffer) {
  request.sg_list = &buffer;
  request.num_sge = 1;
  post_send(request);
}

void Connection::CmHandler::on_events(std::uint32_t) noexcept {
  try {
    owner.poll();  // first deliver the messages that the peer sent before a disconnect
    if (!owner.events_) return;
    if (const auto event = next_event(owner.events_)) owner.handler_.on_cm_event(*event);
  } catch (const std::exception& error) {
    owner.handler_.on_error(error);
  }
}

void Connection::on_events(std::uint32_t) noexcept {
  try {
    ibv_cq* queue = nullptr;
    void* context = nullptr;
    const int result = ::ibv_get_cq_event(notifications_.get(), &queue, &context);
    if (result != 0 && errno == EAGAIN) return;
    check(result, "ibv_get_cq_event");
    ::ibv_ack_cq_events(queue, 1);
    check(::ibv_req_notify_cq(queue, 0), "ibv_req_notify_cq");
    poll();
  } catch (const std::exception& error) {
    handler_.on_error(error);
  }
}

// Handles at most as many completions as the queue has entries, for fairness to other connections. Any
// further completion arrived after the notification was rearmed, and so raises a new event.
void Connection::poll() {
  std::array<ibv_wc, kPollBatch> batch;
  for (int taken = 0; completions_ && taken < completions_->cqe; taken += kPollBatch) {
    const int count = ::ibv_poll_cq(completions_.get(), kPollBatch, batch.data());
    check(count < 0 ? EIO : 0, "ibv_poll_cq");
    for (const auto& completion : std::span(batch).first(static_cast<std::size_t>(count))) {
      handler_.on_completion(completion);
      if (!completions_) return;
    }
    handler_.on_polled();
    if (count < kPollBatch) return;
  }
}

void Connection::leave_reactor() noexcept {
  if (notifications_) reactor_->remove(notifications_->fd);
  if (events_) reactor_->remove(events_->fd);
}

void Connection::join_reactor(Reactor& reactor) {
  reactor_ = &reactor;
  reactor.add(events_->fd, EPOLLIN, cm_handler_);
  reactor.add(notifications_->fd, EPOLLIN, *this);
}

void Connection::disconnect() noexcept {
  if (id_ && id_->qp != nullptr) ::rdma_disconnect(id());
}

void Connection::close() noexcept {
  disconnect();
  if (id_ && id_->qp != nullptr) ::rdma_destroy_qp(id());
  leave_reactor();
  completions_.reset();
  notifications_.reset();
  id_.reset();
  events_.reset();
}

}  // namespace akv::verbs
