#include "card/spdk/io_queue_pair.hpp"

#include <sched.h>

#include <algorithm>
#include <bit>
#include <chrono>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "base/guarded_memory.hpp"
#include "card/spdk/environment.hpp"
#include "card/spdk/rdma_memory.hpp"

namespace akv::card::spdk {
namespace {

using std::chrono::milliseconds;
using transport::DisconnectReason;

// SPDK's TCP transport has no descriptor to wait on, so a worker spins while it expects a completion. After
// kSpinTime without activity, the worker polls every kSlowPoll. With no command outstanding, it polls every
// kIdlePoll, only to detect disconnects.
constexpr milliseconds kSpinTime{50};
constexpr milliseconds kSlowPoll{1};
constexpr milliseconds kIdlePoll{100};

class IoQueuePair;

// An SPDK poll group, which polls all queue pairs of one worker.
class PollGroup {
 public:
  static std::shared_ptr<PollGroup> of_this_thread(Reactor& reactor, bool busy_poll) {
    thread_local std::weak_ptr<PollGroup> current;
    auto group = current.lock();
    if (!group) current = group = std::make_shared<PollGroup>(reactor, busy_poll);
    return group;
  }

  PollGroup(Reactor& reactor, bool busy_poll)
      : reactor_(reactor), busy_poll_(busy_poll), group_(spdk_nvme_poll_group_create(this, nullptr)) {}
  ~PollGroup() {
    reactor_.cancel(timer_);
    if (group_ != nullptr) spdk_nvme_poll_group_destroy(group_);
  }
  PollGroup(const PollGroup&) = delete;
  PollGroup& operator=(const PollGroup&) = delete;

  [[nodiscard]] bool add(IoQueuePair& member, spdk_nvme_qpair* qpair) {
    if (group_ == nullptr || spdk_nvme_poll_group_add(group_, qpair) != 0) return false;
    members_.push_back(&member);
    return true;
  }
  void remove(IoQueuePair& member) { std::erase(members_, &member); }
  // Polls in the reactor's next iteration.
  void wake() {
    last_activity_ = reactor_.now();
    if (interval_ != milliseconds(0)) schedule(milliseconds(0));
  }

 private:
  void poll();
  void schedule(milliseconds interval) {
    reactor_.cancel(timer_);
    interval_ = interval;
    timer_ = reactor_.call_at(reactor_.now() + interval, [this] { poll(); });
  }

  Reactor& reactor_;
  const bool busy_poll_;
  spdk_nvme_poll_group* const group_;
  std::vector<IoQueuePair*> members_;
  TimePoint last_activity_{};
  milliseconds interval_{kIdlePoll};
  TimerId timer_{0};
};

// SPDK's callbacks only record events. deliver() calls the listener after the poll, so that the listener
// never re-enters SPDK.
class IoQueuePair final : public transport::QueuePair {
 public:
  IoQueuePair(std::shared_ptr<PollGroup> group, std::shared_ptr<spdk_nvme_ctrlr> ctrlr,
              const transport::QueuePairConfig& config, transport::QueuePairListener& listener)
      : group_(std::move(group)),
        ctrlr_(std::move(ctrlr)),
        rdma_(config.address.transport() == Transport::rdma),
        listener_(listener),
        requests_(config.depth) {
    for (Request& request : requests_)
      free_.push_back(&request);
  }
  ~IoQueuePair() override {
    group_->remove(*this);
    spdk_nvme_ctrlr_free_io_qpair(qpair_);
  }
  IoQueuePair(const IoQueuePair&) = delete;
  IoQueuePair& operator=(const IoQueuePair&) = delete;

  void start() override {
    forget_errors();
    if (ctrlr_ && connect()) return group_->wake();
    error_ = logged_error(DisconnectReason::local);
    finish_close();
  }

  // Sends raw commands because spdk_nvme_kv_store() and its siblings take only one buffer.
  [[nodiscard]] bool submit(const transport::Command& command, std::uint32_t tag) noexcept override {
    if (state_ != State::open || free_.empty() || !free_.back()->data.assign(command.data)) return false;
    Request& request = *free_.back();
    request.queue = this;
    auto sqe = std::bit_cast<spdk_nvme_cmd>(command.sqe);
    if (!rdma_) detect_truncation(command.data);
    const std::uint32_t bytes = request.data.bytes();
    const int result =
        bytes == 0
            ? spdk_nvme_ctrlr_cmd_io_raw(ctrlr_.get(), qpair_, &sqe, nullptr, 0, on_completion, &request)
            : spdk_nvme_ctrlr_cmd_iov_raw_with_md(ctrlr_.get(), qpair_, &sqe, bytes, nullptr, on_completion,
                                                  &request, reset_sgl, next_sge);
    if (result != 0) return false;
    request.tag = tag;
    free_.pop_back();
    return true;
  }

  [[nodiscard]] std::size_t max_vectors() const noexcept override {
    return std::min<std::size_t>(spdk_nvme_ctrlr_get_max_sges(ctrlr_.get()), transport::kMaxVectors);
  }
  [[nodiscard]] DmaDomain* dma_domain() const noexcept override { return rdma_ ? &rdma_domain() : nullptr; }
  [[nodiscard]] std::optional<std::uint16_t> driver_qid() const noexcept override {
    return spdk_nvme_qpair_get_id(qpair_);
  }
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t /*tag*/) const noexcept override {
    return std::nullopt;
  }

  // The result of the Abort is ignored, because the aborted command's own completion carries the outcome.
  void abort(std::uint32_t tag) noexcept override {
    const auto request = std::ranges::find(requests_, std::optional(tag), &Request::tag);
    if (state_ != State::open || request == requests_.end()) return;
    spdk_nvme_ctrlr_cmd_abort_ext(
        ctrlr_.get(), qpair_, &*request, [](void*, const spdk_nvme_cpl*) {}, nullptr);
  }

  void flush() noexcept override { group_->wake(); }
  void close(const std::string& reason) noexcept override {
    disconnect({.reason = reason, .cause = DisconnectReason::requested});
  }

  [[nodiscard]] bool has_commands() const noexcept {
    return state_ == State::open && free_.size() < requests_.size();
  }
  [[nodiscard]] bool in_transition() const noexcept {
    return state_ == State::connecting || state_ == State::closing;
  }
  void note_disconnected(const spdk_nvme_qpair* qpair) noexcept {
    disconnected_ = disconnected_ || qpair == qpair_;
  }

  // Passes the completions and connection changes of the last poll to the listener.
  void deliver() noexcept {
    if (state_ == State::closed) return;
    const bool connected = spdk_nvme_qpair_is_connected(qpair_);
    if (disconnected_ || (state_ == State::open && !connected) ||
        spdk_nvme_qpair_get_failure_reason(qpair_) != SPDK_NVME_QPAIR_FAILURE_NONE) {
      disconnect(logged_error(DisconnectReason::reset));
    }
    if (disconnected_) return finish_close();
    if (state_ == State::connecting && connected) {
      state_ = State::open;
      listener_.on_open();
    }
    // A closing queue drops its completions, because SPDK synthesizes them while the device may still be
    // using the buffers.
    for (std::size_t i = 0; i < completed_.size() && state_ == State::open; ++i) {
      const auto [request, cqe] = completed_[i];
      free_.push_back(request);
      if (const auto tag = std::exchange(request->tag, std::nullopt))
        listener_.on_response(*tag, {.cqe = cqe});
    }
    completed_.clear();
  }

 private:
  enum class State : std::uint8_t { connecting, open, closing, closed };
  struct Request {
    IoQueuePair* queue{nullptr};
    std::optional<std::uint32_t> tag;  // set while outstanding
    transport::IovecList data;
    std::uint32_t offset{0};  // of the next SGL element
  };

  static void on_completion(void* context, const spdk_nvme_cpl* cqe) {
    auto* const request = static_cast<Request*>(context);
    if (request->tag) request->queue->completed_.emplace_back(request, std::bit_cast<nvme::Cqe>(*cqe));
  }
  static void reset_sgl(void* context, std::uint32_t offset) {
    static_cast<Request*>(context)->offset = offset;
  }
  static int next_sge(void* context, void** address, std::uint32_t* length) {
    Request& request = *static_cast<Request*>(context);
    iovec vector{};
    if (request.data.slice(request.offset, request.data.bytes() - request.offset, std::span(&vector, 1)) == 0)
      return -1;
    *address = vector.iov_base;
    *length = static_cast<std::uint32_t>(vector.iov_len);
    request.offset += *length;
    return 0;
  }

  // Touches the last byte of `data`, so that the SIGBUS handler replaces a truncated shared-memory region
  // before the socket accesses it. SPDK would drop the connection on EFAULT.
  static void detect_truncation(std::span<const iovec> data) noexcept {
    if (data.empty() || data.back().iov_len == 0) return;
    const iovec last_byte{static_cast<std::byte*>(data.back().iov_base) + data.back().iov_len - 1, 1};
    touch_pages(std::span(&last_byte, 1));
  }

  [[nodiscard]] bool connect() {
    spdk_nvme_io_qpair_opts options{};
    spdk_nvme_ctrlr_get_default_io_qpair_opts(ctrlr_.get(), &options, sizeof options);
    options.io_queue_size = options.io_queue_requests = static_cast<std::uint32_t>(requests_.size() + 1);
    options.create_only = true;
    options.async_mode = true;
    qpair_ = spdk_nvme_ctrlr_alloc_io_qpair(ctrlr_.get(), &options, sizeof options);
    return qpair_ != nullptr && group_->add(*this, qpair_) &&
           spdk_nvme_ctrlr_connect_io_qpair(ctrlr_.get(), qpair_) == 0;
  }

  void disconnect(transport::TransportError error) noexcept {
    if (state_ == State::closing || state_ == State::closed) return;
    state_ = State::closing;
    error_ = std::move(error);
    spdk_nvme_ctrlr_disconnect_io_qpair(qpair_);
    group_->wake();
  }

  // Frees the queue pair and notifies the listener. Call only after the disconnect has completed, because
  // SPDK would otherwise busy-wait for it.
  void finish_close() noexcept {
    state_ = State::closed;
    spdk_nvme_ctrlr_free_io_qpair(std::exchange(qpair_, nullptr));
    ctrlr_.reset();
    listener_.on_closed(error_.cause, error_.reason);
  }

  const std::shared_ptr<PollGroup> group_;
  std::shared_ptr<spdk_nvme_ctrlr> ctrlr_;
  const bool rdma_;
  transport::QueuePairListener& listener_;
  spdk_nvme_qpair* qpair_{nullptr};
  State state_{State::connecting};
  bool disconnected_{false};
  transport::TransportError error_;
  std::vector<Request> requests_;
  std::vector<Request*> free_;
  std::vector<std::pair<Request*, nvme::Cqe>> completed_;
};

void PollGroup::poll() {
  forget_errors();
  const auto on_disconnected = [](spdk_nvme_qpair* qpair, void* group) {
    for (IoQueuePair* const member : static_cast<PollGroup*>(group)->members_)
      member->note_disconnected(qpair);
  };
  const bool progress = spdk_nvme_poll_group_process_completions(group_, 0, on_disconnected) > 0;
  if (progress) last_activity_ = reactor_.now();
  for (IoQueuePair* const member : members_)
    member->deliver();

  if (busy_poll_) return schedule(milliseconds(0));
  const bool waiting = std::ranges::any_of(members_, &IoQueuePair::has_commands);
  if (waiting && reactor_.now() - last_activity_ < kSpinTime) {
    if (!progress) ::sched_yield();  // without busy_poll, the core may be shared
    return schedule(milliseconds(0));
  }
  schedule(waiting || std::ranges::any_of(members_, &IoQueuePair::in_transition) ? kSlowPoll : kIdlePoll);
}

}  // namespace

std::shared_ptr<transport::QueuePair> make_io_queue_pair(Reactor& reactor,
                                                         std::shared_ptr<spdk_nvme_ctrlr> ctrlr,
                                                         const transport::QueuePairConfig& config,
                                                         bool busy_poll,
                                                         transport::QueuePairListener& listener) {
  return std::make_shared<IoQueuePair>(PollGroup::of_this_thread(reactor, busy_poll), std::move(ctrlr),
                                       config, listener);
}

}  // namespace akv::card::spdk
