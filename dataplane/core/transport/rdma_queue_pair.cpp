#include "transport/rdma_queue_pair.hpp"

#include <algorithm>
#include <array>
#include <system_error>
#include <utility>
#include <vector>

#include "nvme/identify.hpp"
#include "nvme/rdma.hpp"
#include "verbs/connection.hpp"

namespace akv::transport {
namespace {

constexpr std::uint32_t kMaxDescriptors = 2;  // an envelope and a value
// Each command needs one send, plus a bind and an invalidation for each memory window.
constexpr std::uint32_t kWorkRequestsPerCommand = 1 + 2 * kMaxDescriptors;
// A CID is a request's index plus a multiple of kCidGeneration. The multiple advances whenever the index is
// reused, so that stale responses are detected.
constexpr std::uint32_t kCidGeneration = 1024;
constexpr std::uint8_t kRetries = 7;  // the maximum; command timeouts detect a dead path
// InfiniBand CM reject reason for a rejection by the target itself. Other reasons come from the peer's
// kernel.
constexpr int kRejectedByConsumer = 28;

struct Capsule {
  nvme::Sqe sqe;
  std::array<nvme::SglDescriptor, kMaxDescriptors> sgl_segment;
};

// The target's access to one buffer. It uses a memory window onto already registered memory if possible, and
// otherwise a memory region registered for only this buffer.
struct Grant {
  verbs::MemoryWindow window;  // allocated on first use, then kept
  bool bound{false};
  verbs::MemoryRegion region;
};

struct Request {
  bool active{false};
  std::uint16_t cid{0};
  std::uint32_t tag{0};
  std::uint32_t unfinished{0};  // signaled work requests: the send and the invalidations
  std::optional<nvme::Cqe> response;
  std::array<Grant, kMaxDescriptors> grants;
};

DisconnectReason classify_completion(ibv_wc_status status) noexcept {
  switch (status) {
    case IBV_WC_RETRY_EXC_ERR:
      return DisconnectReason::unreachable;
    case IBV_WC_WR_FLUSH_ERR:  // the device stopped the queue pair, as it does after an access violation
      return DisconnectReason::reset;
    case IBV_WC_LOC_LEN_ERR:
      return DisconnectReason::wrong_length;
    case IBV_WC_LOC_PROT_ERR:
    case IBV_WC_MW_BIND_ERR:
      return DisconnectReason::local;
    default:
      return DisconnectReason::protocol;
  }
}

class RdmaQueuePair final : public QueuePair, private verbs::ConnectionHandler {
 public:
  RdmaQueuePair(Reactor& reactor, QueuePairConfig config, QueuePairListener& listener);
  ~RdmaQueuePair() override { release_resources(); }

  void start() override;
  [[nodiscard]] bool submit(const Command& command, std::uint32_t tag) noexcept override;
  [[nodiscard]] std::size_t max_vectors() const noexcept override;
  [[nodiscard]] DmaDomain* dma_domain() const noexcept override { return domain_; }
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept override;
  void flush() noexcept override;
  void close(const std::string& reason) noexcept override { disconnect(DisconnectReason::requested, reason); }

 private:
  enum class State : std::uint8_t { connecting, open, closed };

  void on_cm_event(const verbs::CmEvent& event) override;
  void on_completion(const ibv_wc& completion) override;
  void on_polled() override { flush(); }
  void on_error(const std::exception& error) noexcept override;

  void connect();
  void post_receive(std::size_t index);
  void send_capsule(std::uint32_t index, const Command& command);
  [[nodiscard]] nvme::KeyedBlock grant_access(Grant& grant, const iovec& buffer, Direction direction);
  void on_response(const ibv_wc& completion);
  void revoke_access(std::uint32_t index);
  void complete_if_done(std::uint32_t index);
  void fail(DisconnectReason cause, const std::string& reason) noexcept {
    disconnect(cause, config_.address.text() + ": " + reason);
  }
  void disconnect(DisconnectReason cause, const std::string& reason) noexcept;
  void release_resources() noexcept;
  [[nodiscard]] int timeout_ms() const noexcept { return static_cast<int>(config_.connect_timeout.count()); }

  Reactor& reactor_;
  const QueuePairConfig config_;
  QueuePairListener& listener_;
  const std::uint32_t depth_;
  State state_{State::connecting};
  TimerId connect_timer_{0};
  DmaDomain* domain_{nullptr};
  std::optional<std::string> submit_error_;  // reported by flush(), because submit() makes no callbacks
  std::vector<Request> requests_;
  std::vector<std::uint32_t> free_;
  std::vector<Capsule> capsules_;     // one per request
  std::vector<nvme::Cqe> responses_;  // receive buffers
  verbs::MemoryRegion capsule_region_;
  verbs::MemoryRegion response_region_;
  verbs::Connection connection_;
};

RdmaQueuePair::RdmaQueuePair(Reactor& reactor, QueuePairConfig config, QueuePairListener& listener)
    : reactor_(reactor),
      config_(std::move(config)),
      listener_(listener),
      depth_(std::clamp<std::uint32_t>(config_.depth, 1, kCidGeneration - 1)),
      requests_(depth_),
      capsules_(depth_),
      responses_(depth_ + 1),
      connection_(reactor, *this) {
  for (std::uint32_t index = 0; index < depth_; ++index) {
    requests_[index].cid = static_cast<std::uint16_t>(index);
    free_.push_back(index);
  }
}

void RdmaQueuePair::start() {
  try {
    connection_.open();
    // The kernel can miss a fast ARP reply, and notice it only when the resolution times out. Use only part
    // of the connect timeout for resolution, so that time remains to connect.
    const int resolve_ms = std::min(timeout_ms() / 3, 1000);
    auto* const address = const_cast<sockaddr*>(config_.address.get());
    verbs::check(::rdma_resolve_addr(connection_.id(), nullptr, address, resolve_ms), "rdma_resolve_addr");
  } catch (const std::system_error& error) {
    return fail(classify_error(error.code().value()), error.what());
  }
  connect_timer_ = reactor_.call_after(config_.connect_timeout, [this] {
    fail(DisconnectReason::unreachable, "no response within " + std::to_string(timeout_ms()) + " ms");
  });
}

void RdmaQueuePair::on_cm_event(const verbs::CmEvent& event) {
  switch (event.type) {
    case RDMA_CM_EVENT_ADDR_RESOLVED:
      return verbs::check(::rdma_resolve_route(connection_.id(), timeout_ms()), "rdma_resolve_route");
    case RDMA_CM_EVENT_ROUTE_RESOLVED:
      return connect();
    case RDMA_CM_EVENT_ESTABLISHED:
      domain_ = config_.qid == 0 ? nullptr : &connection_.device().dma_domain();
      reactor_.cancel(std::exchange(connect_timer_, 0));
      state_ = State::open;
      listener_.on_open();
      return flush();
    case RDMA_CM_EVENT_ADDR_ERROR:
      return fail(DisconnectReason::unreachable,
                  "no RDMA device reaches this address; check `rdma link` and the route");
    case RDMA_CM_EVENT_REJECTED:
      if (event.status != kRejectedByConsumer)
        return fail(DisconnectReason::unreachable, "connection refused");
      return fail(DisconnectReason::reset, "the target rejected the connection: " +
                                               std::string(nvme::describe_rdma_reject(event.private_data)));
    case RDMA_CM_EVENT_DISCONNECTED:
      return fail(DisconnectReason::closed, "the target closed the connection");
    default:
      return fail(DisconnectReason::unreachable,
                  std::string(::rdma_event_str(event.type)) + ", status " + std::to_string(event.status));
  }
}

void RdmaQueuePair::connect() {
  connection_.create_queue_pair(depth_ * kWorkRequestsPerCommand, depth_ + 1);
  const auto& device = connection_.device();
  capsule_region_ = device.register_memory(std::as_bytes(std::span(capsules_)), IBV_ACCESS_LOCAL_WRITE);
  response_region_ = device.register_memory(std::as_bytes(std::span(responses_)), IBV_ACCESS_LOCAL_WRITE);
  for (std::size_t index = 0; index < responses_.size(); ++index)
    post_receive(index);

  const nvme::RdmaRequest request{.qid = config_.qid,
                                  .hrqsize = static_cast<std::uint16_t>(depth_ + 1),
                                  .hsqsize = static_cast<std::uint16_t>(depth_),
                                  .cntlid = config_.cntlid};
  rdma_conn_param parameters{};
  parameters.private_data = &request;
  parameters.private_data_len = sizeof request;
  parameters.responder_resources = RDMA_MAX_RESP_RES;
  parameters.retry_count = parameters.rnr_retry_count = kRetries;
  verbs::check(::rdma_connect(connection_.id(), &parameters), "rdma_connect");
}

void RdmaQueuePair::post_receive(std::size_t index) {
  connection_.post_receive(index, verbs::local_buffer(response_region_, nvme::wire_bytes(responses_[index])));
}

// More than one descriptor needs an SGL segment in the capsule.
std::size_t RdmaQueuePair::max_vectors() const noexcept {
  const bool supports_sgl_segment = config_.max_sgl_descriptors != 1 &&
                                    (config_.sgl_support & nvme::kSglsInCapsuleOffset) != 0 &&
                                    config_.in_capsule_bytes >= sizeof(Capsule::sgl_segment);
  return supports_sgl_segment ? kMaxDescriptors : 1;
}

bool RdmaQueuePair::submit(const Command& command, std::uint32_t tag) noexcept {
  if (state_ != State::open || free_.empty() || command.data.size() > max_vectors()) return false;
  if (std::ranges::any_of(command.data,
                          [](const iovec& data) { return data.iov_len > nvme::kMaxKeyedBytes; }))
    return false;
  const std::uint32_t index = free_.back();
  free_.pop_back();
  Request& request = requests_[index];
  request.active = true;
  request.cid = static_cast<std::uint16_t>(request.cid + kCidGeneration);
  request.tag = tag;
  request.unfinished = 1;
  try {
    if (!submit_error_) send_capsule(index, command);
  } catch (const std::system_error& error) {
    // A window may already be bound, so the command keeps its buffers until on_closed().
    submit_error_ = error.what();
  }
  return true;
}

void RdmaQueuePair::flush() noexcept {
  if (submit_error_) fail(DisconnectReason::local, *submit_error_);
}

void RdmaQueuePair::send_capsule(std::uint32_t index, const Command& command) {
  Request& request = requests_[index];
  Capsule& capsule = capsules_[index];
  capsule = {.sqe = command.sqe, .sgl_segment = {nvme::keyed_sgl({})}};
  capsule.sqe.flags = nvme::kFlagSgl;
  capsule.sqe.cid = request.cid;
  std::size_t count = 0;
  for (const iovec& buffer : command.data) {
    if (buffer.iov_len == 0 || command.direction == Direction::none) continue;
    capsule.sgl_segment[count] =
        nvme::keyed_sgl(grant_access(request.grants[count], buffer, command.direction));
    ++count;
  }
  std::size_t bytes = sizeof capsule.sqe;
  if (count > 1) {
    capsule.sqe.sgl = {.length = sizeof capsule.sgl_segment, .identifier = nvme::kSglLastSegment};
    bytes = sizeof capsule;
  } else {
    capsule.sqe.sgl = capsule.sgl_segment[0];
  }
  ibv_send_wr send{};
  send.wr_id = index;
  send.opcode = IBV_WR_SEND;
  send.send_flags = IBV_SEND_SIGNALED;
  connection_.post_send(send, verbs::local_buffer(capsule_region_, nvme::wire_bytes(capsule).first(bytes)));
}

nvme::KeyedBlock RdmaQueuePair::grant_access(Grant& grant, const iovec& buffer, Direction direction) {
  const auto address = reinterpret_cast<std::uintptr_t>(buffer.iov_base);
  const auto length = static_cast<std::uint32_t>(buffer.iov_len);
  const bool writable = direction == Direction::controller_to_host;
  const unsigned access = writable ? IBV_ACCESS_REMOTE_WRITE : IBV_ACCESS_REMOTE_READ;
  const bool windows = domain_ != nullptr && connection_.device().has_windows();
  auto* const registered = static_cast<ibv_mr*>(windows ? domain_->find(buffer) : nullptr);
  if (registered == nullptr) {
    grant.region = connection_.device().register_memory({static_cast<std::byte*>(buffer.iov_base), length},
                                                        writable ? access | IBV_ACCESS_LOCAL_WRITE : access);
    return {address, length, grant.region->rkey};
  }
  if (!grant.window) grant.window = connection_.device().allocate_window();
  ibv_send_wr bind{};
  bind.opcode = IBV_WR_BIND_MW;
  bind.bind_mw.mw = grant.window.get();
  bind.bind_mw.rkey = ::ibv_inc_rkey(grant.window->rkey);
  bind.bind_mw.bind_info = {.mr = registered, .addr = address, .length = length, .mw_access_flags = access};
  connection_.post_send(bind);
  grant.window->rkey = bind.bind_mw.rkey;  // libibverbs leaves this to the caller for type 2 windows
  grant.bound = true;
  return {address, length, grant.window->rkey};
}

std::optional<std::uint16_t> RdmaQueuePair::command_id(std::uint32_t tag) const noexcept {
  const auto found = std::ranges::find_if(
      requests_, [tag](const Request& request) { return request.active && request.tag == tag; });
  return found == requests_.end() ? std::nullopt : std::optional(found->cid);
}

void RdmaQueuePair::on_completion(const ibv_wc& completion) {
  if (completion.status != IBV_WC_SUCCESS) {
    // A failed connection attempt flushes the receive queue. Ignore these completions, because on_cm_event()
    // receives the cause of the failure.
    if (state_ == State::connecting) return;
    return fail(classify_completion(completion.status), ::ibv_wc_status_str(completion.status));
  }
  if ((completion.opcode & IBV_WC_RECV) != 0) return on_response(completion);
  const auto index = static_cast<std::uint32_t>(completion.wr_id);
  --requests_[index].unfinished;
  complete_if_done(index);
}

void RdmaQueuePair::on_response(const ibv_wc& completion) {
  if (completion.opcode != IBV_WC_RECV || completion.byte_len != sizeof(nvme::Cqe)) {
    return fail(DisconnectReason::wrong_length, "a response is not a 16-byte completion");
  }
  const nvme::Cqe cqe = responses_[completion.wr_id];
  post_receive(completion.wr_id);
  const std::uint32_t index = cqe.cid % kCidGeneration;
  if (index >= depth_ || !requests_[index].active || requests_[index].cid != cqe.cid ||
      requests_[index].response) {
    return fail(DisconnectReason::wrong_id, "no outstanding command has id " + std::to_string(cqe.cid));
  }
  requests_[index].response = cqe;
  revoke_access(index);
  complete_if_done(index);
}

// Revokes the target's access to a command's buffers. The host invalidates the memory windows itself instead
// of requesting remote invalidation, because Linux 6.1 soft RoCE does not report a remote invalidation as
// IBV_WC_WITH_INV, and panics if a window is invalidated twice.
void RdmaQueuePair::revoke_access(std::uint32_t index) {
  for (Grant& grant : requests_[index].grants) {
    grant.region.reset();
    if (!std::exchange(grant.bound, false)) continue;
    ibv_send_wr invalidate{};
    invalidate.wr_id = index;
    invalidate.opcode = IBV_WR_LOCAL_INV;
    invalidate.send_flags = IBV_SEND_SIGNALED;
    invalidate.invalidate_rkey = grant.window->rkey;
    connection_.post_send(invalidate);
    ++requests_[index].unfinished;
  }
}

void RdmaQueuePair::complete_if_done(std::uint32_t index) {
  Request& request = requests_[index];
  if (!request.response || request.unfinished > 0) return;
  const Response response{.cqe = *request.response};
  request.response.reset();
  request.active = false;
  free_.push_back(index);
  listener_.on_response(request.tag, response);
}

void RdmaQueuePair::on_error(const std::exception& error) noexcept {
  fail(DisconnectReason::local, error.what());
}

void RdmaQueuePair::disconnect(DisconnectReason cause, const std::string& reason) noexcept {
  if (std::exchange(state_, State::closed) == State::closed) return;
  release_resources();
  listener_.on_closed(cause, reason);
}

// Clearing requests_ destroys the memory windows. This must follow disconnect(), which stops further binds,
// and precede close(), because a bound window can prevent the queue pair's destruction.
void RdmaQueuePair::release_resources() noexcept {
  reactor_.cancel(std::exchange(connect_timer_, 0));
  connection_.disconnect();
  requests_.clear();
  connection_.close();
}

}  // namespace

std::shared_ptr<QueuePair> make_rdma_queue_pair(Reactor& reactor, const QueuePairConfig& config,
                                                QueuePairListener& listener) {
  return std::make_shared<RdmaQueuePair>(reactor, config, listener);
}

}  // namespace akv::transport
