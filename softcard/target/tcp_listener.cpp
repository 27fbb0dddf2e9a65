#include <sys/epoll.h>
#include <sys/socket.h>

#include <cerrno>
#include <utility>

#include "base/socket_options.hpp"
#include "softcard/target/listener.hpp"
#include "softcard/target/target.hpp"
#include "softcard/target/tcp_connection.hpp"

namespace akv::softcard {
namespace {

constexpr auto kAcceptPause = std::chrono::milliseconds(100);
constexpr int kAcceptsPerEvent = 32;
constexpr int kTcpBacklog = 4096;

class TcpListener final : public Listener, private FdHandler {
 public:
  TcpListener(Target& target, const Address& address)
      : target_(target), reactor_(target.reactor()), socket_(listen_tcp_alone(address, kTcpBacklog)) {
    reactor_.add(socket_.get(), EPOLLIN, *this);
  }
  ~TcpListener() override {
    reactor_.cancel(pause_timer_);
    reactor_.remove(socket_.get());
  }

  [[nodiscard]] Address address() const override { return Address::of_socket(socket_.get()); }

 private:
  void on_events(std::uint32_t) noexcept override {
    for (int accepted = 0; accepted < kAcceptsPerEvent; ++accepted) {
      sockaddr_storage storage{};
      socklen_t size = sizeof storage;
      auto* const from = reinterpret_cast<sockaddr*>(&storage);
      UniqueFd socket(::accept4(socket_.get(), from, &size, SOCK_NONBLOCK | SOCK_CLOEXEC));
      if (socket) {
        set_card_socket_options(socket.get());
        target_.accept(from, [&](std::uint64_t id, std::shared_ptr<Peer> peer) {
          return std::make_unique<TcpConnection>(target_, id, std::move(peer), std::move(socket));
        });
      } else if (errno == EMFILE || errno == ENFILE || errno == ENOMEM || errno == ENOBUFS) {
        return pause();
      } else if (errno != ECONNABORTED && errno != EINTR) {
        return;
      }
    }
  }

  // Stops accepting briefly, when the process is out of descriptors or memory. Connections wait in the
  // backlog.
  void pause() {
    reactor_.modify(socket_.get(), 0);
    pause_timer_ = reactor_.call_after(kAcceptPause, [this] { reactor_.modify(socket_.get(), EPOLLIN); });
  }

  Target& target_;
  Reactor& reactor_;
  UniqueFd socket_;
  TimerId pause_timer_{0};
};

}  // namespace

std::unique_ptr<Listener> make_tcp_listener(Target& target, const Address& address) {
  return std::make_unique<TcpListener>(target, address);
}

}  // namespace akv::softcard
