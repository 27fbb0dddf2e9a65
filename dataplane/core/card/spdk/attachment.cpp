#include "card/spdk/attachment.hpp"

#include <netdb.h>
#include <spdk/env.h>

#include <algorithm>
#include <atomic>
#include <bit>
#include <cerrno>
#include <chrono>
#include <cstdlib>
#include <set>
#include <system_error>
#include <thread>
#include <utility>

#include "base/helper_thread.hpp"
#include "card/spdk/environment.hpp"

namespace akv::card::spdk {
namespace {

using std::chrono::microseconds;
using std::chrono::milliseconds;
using transport::DisconnectReason;

// SPDK's admin queue has no descriptor to wait on, so it is polled. The interval grows while no new command
// is submitted.
constexpr microseconds kShortestPoll{20};
constexpr microseconds kConnectPoll{500};
constexpr microseconds kLongestPoll{100'000};
constexpr std::chrono::seconds kExitTimeout{3};
// Limit on the threads for one target. SPDK cannot cancel a connection attempt, so an abandoned attempt keeps
// its thread until SPDK times out.
constexpr std::size_t kMaxThreadsPerTarget = 8;

// Limits the number of controller threads, and stops them at exit before SPDK's destructors unmap its heap.
class Threads {
 public:
  static Threads& instance() {
    static auto* const threads = [] {
      std::atexit([] { instance().stop(); });
      return new Threads;
    }();
    return *threads;
  }

  void start(const std::string& target, std::function<void()> work) {
    const std::lock_guard lock(mutex_);
    if (running_.count(target) >= kMaxThreadsPerTarget)
      throw std::system_error(EBUSY, std::generic_category(), "earlier connection attempts have not ended");
    start_helper_thread("akv-spdk-admin", [this, target, run = std::move(work)] {
      run();
      const std::lock_guard finishing(mutex_);
      running_.erase(running_.find(target));
      finished_.notify_all();
    });
    running_.insert(target);
  }

  [[nodiscard]] bool exiting() const noexcept { return exiting_; }

 private:
  void stop() {
    exiting_ = true;
    std::unique_lock lock(mutex_);
    finished_.wait_for(lock, kExitTimeout, [this] { return running_.empty(); });
  }

  std::mutex mutex_;
  std::condition_variable finished_;
  std::multiset<std::string> running_;
  std::atomic<bool> exiting_{false};
};

spdk_nvme_transport_id transport_id(const Target& target) {
  spdk_nvme_transport_id id{};
  const bool rdma = target.address.transport() == Transport::rdma;
  spdk_nvme_trid_populate_transport(&id, rdma ? SPDK_NVME_TRANSPORT_RDMA : SPDK_NVME_TRANSPORT_TCP);
  id.adrfam = target.address.family() == AF_INET6 ? SPDK_NVMF_ADRFAM_IPV6 : SPDK_NVMF_ADRFAM_IPV4;
  ::getnameinfo(target.address.get(), target.address.size(), id.traddr, sizeof id.traddr, id.trsvcid,
                sizeof id.trsvcid, NI_NUMERICHOST | NI_NUMERICSERV);
  set_text(id.subnqn, target.subsystem_nqn);
  return id;
}

// spdk_nvme_connect_async() passes the address of the options to on_attach() as its context. `options` must
// therefore be the first member, so that on_attach() can reach `ctrlr`.
struct ConnectContext {
  spdk_nvme_ctrlr_opts options;
  spdk_nvme_ctrlr* ctrlr{nullptr};
};

void on_attach(void* context, const spdk_nvme_transport_id* /*id*/, spdk_nvme_ctrlr* ctrlr,
               const spdk_nvme_ctrlr_opts* /*options*/) {
  static_cast<ConnectContext*>(context)->ctrlr = ctrlr;
}

// Describes a failed attempt to connect. SPDK logs nothing about a TLS handshake, so an attempt with TLS that
// reached the card and failed for no known reason has most likely failed in that handshake.
transport::TransportError connect_error(const Target& target) {
  if (target.address.transport() == Transport::rdma) return logged_error(DisconnectReason::unreachable);
  const bool uses_tls = target.options.tls_psk != nullptr;
  auto error = logged_error(uses_tls ? DisconnectReason::tls_failed : DisconnectReason::closed);
  if (error.cause == DisconnectReason::tls_failed)
    error.reason +=
        "; the card has another secret, or knows only version 1 of the PSK identity and needs kv-nvme, or "
        "has no TLS and needs allow_plain_tcp";
  if (error.cause == DisconnectReason::tls_required)
    error.reason += "; the card requires TLS with its secret, or requires nvme_tcp_digests";
  return error;
}

// Marks the controller as failed and then detaches it. For a failed controller, SPDK skips the shutdown
// handshake, which a hung card would never answer.
void detach(spdk_nvme_ctrlr* ctrlr) {
  spdk_nvme_ctrlr_fail(ctrlr);
  const Deadline deadline(monotonic_now(), kExitTimeout);
  while (spdk_nvme_ctrlr_process_admin_completions(ctrlr) >= 0 && !deadline.passed(monotonic_now()))
    std::this_thread::sleep_for(kConnectPoll);
  spdk_nvme_detach(ctrlr);
}

}  // namespace

Attachment::Attachment(Reactor& reactor, Target target, Events events)
    : reactor_(reactor), target_(std::move(target)), events_(std::move(events)) {}

void Attachment::start() {
  Threads::instance().start(target_.address.text() + target_.subsystem_nqn,
                            [self = shared_from_this()] { self->run(); });
}

void Attachment::submit(const nvme::Sqe& sqe, std::uint32_t bytes, Completion done) {
  const std::lock_guard lock(mutex_);
  queued_.push_back({.sqe = sqe, .bytes = bytes, .done = std::move(done)});
  wake_.notify_one();
}

void Attachment::close() {
  const std::lock_guard lock(mutex_);
  closed_ = true;
  wake_.notify_one();
}

bool Attachment::closed() {
  const std::lock_guard lock(mutex_);
  return closed_;
}

std::shared_ptr<spdk_nvme_ctrlr> Attachment::controller() {
  const std::lock_guard lock(mutex_);
  if (closed_) return nullptr;
  ++users_;
  return {ctrlr_, [self = shared_from_this()](spdk_nvme_ctrlr* /*ctrlr*/) {
            const std::lock_guard releasing(self->mutex_);
            --self->users_;
            self->wake_.notify_one();
          }};
}

void Attachment::run() {
  spdk_nvme_ctrlr* const ctrlr = connect();
  if (ctrlr == nullptr) return report_failure(connect_error(target_));
  std::unique_lock lock(mutex_);
  ctrlr_ = ctrlr;
  lock.unlock();
  const auto io_queues = static_cast<std::uint16_t>(spdk_nvme_ctrlr_get_opts(ctrlr)->num_io_queues);
  post(
      [this, cap = spdk_nvme_ctrlr_get_regs_cap(ctrlr).raw, io_queues] { events_.attached(cap, io_queues); });
  serve(ctrlr);
  lock.lock();
  wake_.wait(lock, [this] { return closed_ && users_ == 0; });
  lock.unlock();
  detach(ctrlr);
  outstanding_.clear();
}

spdk_nvme_ctrlr* Attachment::connect() {
  const spdk_nvme_transport_id id = transport_id(target_);
  while (!closed()) {
    ConnectContext context{target_.options};
    spdk_nvme_probe_ctx* const probe = spdk_nvme_connect_async(&id, &context.options, on_attach);
    if (probe == nullptr) break;
    // SPDK returns the previous attempt's controller as long as it is still attached. Retry in that case.
    const bool reused = context.ctrlr != nullptr;
    while (spdk_nvme_probe_poll_async(probe) == -EAGAIN) {
      if (Threads::instance().exiting()) return nullptr;
      std::this_thread::sleep_for(closed() ? milliseconds(10) : kConnectPoll);
    }
    if (!reused) return context.ctrlr;
    spdk_nvme_detach(context.ctrlr);
    std::this_thread::sleep_for(milliseconds(10));
  }
  return nullptr;
}

// Runs the admin queue until it fails or is closed.
void Attachment::serve(spdk_nvme_ctrlr* ctrlr) {
  forget_errors();
  for (microseconds interval = kShortestPoll;; interval = std::min(interval * 5 / 4, kLongestPoll)) {
    std::unique_lock lock(mutex_);
    wake_.wait_for(lock, outstanding_.empty() ? kLongestPoll : interval,
                   [this] { return closed_ || !queued_.empty(); });
    if (closed_) return;
    auto commands = std::exchange(queued_, {});
    lock.unlock();
    bool sent = true;
    for (AdminCommand& command : commands) {
      sent = sent && send(ctrlr, std::move(command));
      interval = kShortestPoll;
    }
    if (!sent || spdk_nvme_ctrlr_process_admin_completions(ctrlr) < 0 ||
        spdk_nvme_ctrlr_get_admin_qp_failure_reason(ctrlr) != SPDK_NVME_QPAIR_FAILURE_NONE) {
      return report_failure(logged_error(DisconnectReason::reset));
    }
    report_completions();
  }
}

bool Attachment::send(spdk_nvme_ctrlr* ctrlr, AdminCommand command) {
  if (command.bytes != 0) {
    command.buffer.reset(spdk_dma_zmalloc(command.bytes, 0, nullptr), spdk_dma_free);
    if (!command.buffer) return false;
  }
  AdminCommand& sent = outstanding_.emplace_back(std::move(command));
  auto sqe = std::bit_cast<spdk_nvme_cmd>(sent.sqe);
  const auto on_completion = [](void* context, const spdk_nvme_cpl* cqe) {
    static_cast<AdminCommand*>(context)->cqe = std::bit_cast<nvme::Cqe>(*cqe);
  };
  return spdk_nvme_ctrlr_cmd_admin_raw(ctrlr, &sqe, sent.buffer.get(), sent.bytes, on_completion, &sent) == 0;
}

void Attachment::report_completions() {
  for (const AdminCommand& command : outstanding_) {
    if (!command.cqe) continue;
    const auto* const start = static_cast<const std::byte*>(command.buffer.get());
    post([done = command.done, cqe = *command.cqe, data = std::vector(start, start + command.bytes)] {
      done(cqe, data);
    });
  }
  outstanding_.remove_if([](const AdminCommand& command) { return command.cqe.has_value(); });
}

void Attachment::report_failure(const transport::TransportError& error) {
  post([this, error] { events_.failed(error); });
}

// Delivers `event` on the reactor's thread, except after close(), when the reactor may have been destroyed.
// If the reactor's task queue is full, the event is dropped, which leads to a connect or keep-alive timeout
// in Controller.
void Attachment::post(std::function<void()> event) {
  const std::lock_guard lock(mutex_);
  if (closed_) return;
  [[maybe_unused]] const bool posted = reactor_.post([self = shared_from_this(), deliver = std::move(event)] {
    if (!self->closed()) deliver();
  });
}

}  // namespace akv::card::spdk
