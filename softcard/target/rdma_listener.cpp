#include <arpa/inet.h>
#include <sys/epoll.h>

#include <stdexcept>
#include <system_error>
#include <utility>

#include "base/events.hpp"
#include "softcard/target/listener.hpp"
#include "softcard/target/rdma_connection.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

constexpr int kRdmaBacklog = 1024;
constexpr auto kRebindInterval = std::chrono::seconds(1);

void reject(const verbs::CmId& request, nvme::RdmaStatus status) noexcept {
  const nvme::RdmaReject data{.status = status};
  ::rdma_reject(request.get(), &data, sizeof data);
}

class RdmaListener final : public Listener, private FdHandler {
 public:
  RdmaListener(Target& target, Address address)
      : target_(target), address_(std::move(address)), events_(verbs::create_event_channel()) {
    bind();
    target_.reactor().add(events_->fd, EPOLLIN, *this);
  }
  ~RdmaListener() override {
    target_.reactor().cancel(rebind_timer_);
    target_.reactor().remove(events_->fd);
  }

  [[nodiscard]] Address address() const override { return address_; }

 private:
  void bind() {
    auto id = verbs::create_id(events_);
    verbs::check(::rdma_bind_addr(id.get(), const_cast<sockaddr*>(address_.get())), "rdma_bind_addr");
    verbs::check(::rdma_listen(id.get(), kRdmaBacklog), "rdma_listen");
    address_ = Address(address_.host(), ntohs(::rdma_get_src_port(id.get())), Transport::rdma);
    id_ = std::move(id);
  }

  void on_events(std::uint32_t) noexcept override {
    try {
      const auto event = verbs::next_event(events_);
      if (!event) return;
      if (event->type == RDMA_CM_EVENT_CONNECT_REQUEST) return accept(*event);
      // Any other event means that the RDMA device was removed, or that the address moved to another device.
      log_event(Level::error, "listener_lost",
                {{"address", address_.text()}, {"reason", ::rdma_event_str(event->type)}});
      id_.reset();
      rebind_later();
    } catch (const std::exception& error) {
      log_event(Level::error, "connection_refused", {{"error", error.what()}});
    }
  }

  void accept(const verbs::CmEvent& event) {
    verbs::CmId request(event.id);
    const auto parsed = nvme::parse_rdma_request(event.private_data, kMaxQueueEntries);
    if (const auto* const status = std::get_if<nvme::RdmaStatus>(&parsed)) return reject(request, *status);
    if (event.initiator_depth == 0) return reject(request, nvme::RdmaStatus::invalid_ird);
    const auto entries = static_cast<std::uint16_t>(std::get<nvme::RdmaRequest>(parsed).hsqsize + 1);
    target_.accept(::rdma_get_peer_addr(request.get()), [&](std::uint64_t id, std::shared_ptr<Peer> peer) {
      return std::make_unique<RdmaConnection>(target_, id, std::move(peer), std::move(request), entries,
                                              event.initiator_depth);
    });
    if (request) reject(request, nvme::RdmaStatus::no_resources);
  }

  void rebind_later() {
    rebind_timer_ = target_.reactor().call_after(kRebindInterval, [this] {
      try {
        bind();
        log_event(Level::info, "listener_restored", {{"address", address_.text()}});
      } catch (const std::system_error&) {
        rebind_later();
      }
    });
  }

  Target& target_;
  Address address_;
  verbs::EventChannel events_;
  verbs::CmId id_;
  TimerId rebind_timer_{0};
};

}  // namespace

std::unique_ptr<Listener> make_rdma_listener(Target& target, const Address& address) {
  try {
    return std::make_unique<RdmaListener>(target, address);
  } catch (const std::system_error& error) {
    throw std::runtime_error("cannot listen on " + address.text() + ": " + error.what());
  }
}

}  // namespace akv::softcard
