#include "softcard/target/rdma_connection.hpp"

#include <poll.h>

#include <algorithm>
#include <cstring>
#include <system_error>
#include <utility>

#include "nvme/identify.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

constexpr std::uint8_t kRetryForever = 7;

// Returns true for a Fabrics command with host-to-controller data. Bits 1:0 of the command type, which takes
// the place of NSID, give the direction (NVMe Base 2.0, 6).
bool is_fabrics_write(const nvme::Sqe& sqe) noexcept {
  return sqe.opcode == nvme::kFabricsOpcode && (sqe.nsid & 3U) == 1;
}

}  // namespace

RdmaConnection::RdmaConnection(Target& target, std::uint64_t id, std::shared_ptr<Peer> peer,
                               verbs::CmId request, std::uint16_t entries, std::uint8_t max_reads)
    : Connection(target, id, std::move(peer)), capsules_(entries), connection_(reactor(), *this) {
  connection_.open(std::move(request));
  connection_.create_queue_pair(kMaxPosted * (nvme::KeyedSgl::kMaxBlocks + 1), entries);
  const auto& device = connection_.device();
  capsule_region_ = device.register_memory(std::as_bytes(std::span(capsules_)), IBV_ACCESS_LOCAL_WRITE);
  response_region_ = device.register_memory(std::as_bytes(std::span(responses_)), IBV_ACCESS_LOCAL_WRITE);
  for (std::size_t index = 0; index < entries; ++index)
    post_receive(index);

  const nvme::RdmaAccept accept{.crqsize = entries};
  rdma_conn_param parameters{};
  parameters.private_data = &accept;
  parameters.private_data_len = sizeof accept;
  parameters.initiator_depth =
      static_cast<std::uint8_t>(std::min<int>(max_reads, device.attributes().max_qp_init_rd_atom));
  parameters.rnr_retry_count = kRetryForever;
  verbs::check(::rdma_accept(connection_.id(), &parameters), "rdma_accept");
}

RdmaConnection::~RdmaConnection() {
  close("destroyed");
}

TransportLimits RdmaConnection::limits() const noexcept {
  return {.sgls = nvme::kSglsSupported | nvme::kSglsKeyed | nvme::kSglsInCapsuleOffset,
          .in_capsule_bytes = kInCapsuleBytes,
          .mdts = target().mdts(),
          .msdbd = target().config().rdma_descriptors};
}

void RdmaConnection::post_receive(std::size_t index) {
  connection_.post_receive(index, verbs::local_buffer(capsule_region_, nvme::wire_bytes(capsules_[index])));
}

void RdmaConnection::on_cm_event(const verbs::CmEvent& event) {
  if (event.type == RDMA_CM_EVENT_ESTABLISHED) return cm_established_.store(true);
  close(event.type == RDMA_CM_EVENT_DISCONNECTED ? "closed by the host" : ::rdma_event_str(event.type));
}

void RdmaConnection::on_completion(const ibv_wc& completion) {
  if (completion.status != IBV_WC_SUCCESS) return fail(::ibv_wc_status_str(completion.status));
  if ((completion.opcode & IBV_WC_RECV) != 0) return receive_capsule(completion);
  finish_operation();
}

void RdmaConnection::receive_capsule(const ibv_wc& completion) {
  if (!is_open()) return;
  if (completion.opcode != IBV_WC_RECV || completion.byte_len < sizeof(nvme::Sqe))
    return fail("a capsule is shorter than a command");
  // Check for a queue overrun. Count only the commands whose response the host cannot have received yet, so
  // that a host that respects its queue size is never disconnected.
  if (received_.size() + std::max(host_buffers_.size(), operations_.size() - posted_) >= capsules_.size())
    return on_queue_overrun();
  Capsule& capsule = capsules_[completion.wr_id];
  Request& request = received_.emplace_back();
  request.sqe = capsule.sqe;
  request.data_bytes = completion.byte_len - std::uint32_t{sizeof(nvme::Sqe)};
  if (request.data_bytes > 0) {
    request.data = allocate_bytes(request.data_bytes);
    std::memcpy(request.data.get(), capsule.data.data(), request.data_bytes);
    erase_used_buffer(capsule.data);
  }
  post_receive(completion.wr_id);
}

void RdmaConnection::flush() {
  while (is_open() && !received_.empty() && !must_wait()) {
    auto request = std::move(received_.front());
    received_.pop_front();
    start(std::move(request));
  }
  try {
    while (posted_ < std::min<std::size_t>(operations_.size(), kMaxPosted)) {
      Operation& operation = operations_[posted_++];
      if (operation.data.bytes.size() > operation.host.bytes)
        return fail("the data exceeds the command's SGL");
      post_transfer(operation);
      if (operation.response) post_response(*operation.response, operation.host);
    }
  } catch (const std::system_error& error) {
    fail(error.what());
  }
}

void RdmaConnection::start(Request request) {
  advance_sq_head();
  auto& sqe = request.sqe;
  // Close the connection on a duplicate ID. Answering with Command ID Conflict would remove the first
  // command's entry from host_buffers_.
  if (host_buffers_.contains(sqe.cid)) return fail("the host reused a command ID");
  if (sqe.sgl.identifier == nvme::kSglInCapsule) return execute(request);
  const auto parsed = nvme::parse_keyed_sgl(sqe.sgl, request.view(), target().config().rdma_descriptors);
  if (const auto* const status = std::get_if<nvme::Status>(&parsed))
    return respond(sqe.cid, nvme::dnr(*status));
  const auto& host = std::get<nvme::KeyedSgl>(parsed);
  sqe.sgl = nvme::transport_sgl(host.bytes);
  request.data_bytes = 0;
  if (host.bytes == 0) return execute(request);
  host_buffers_.emplace(sqe.cid, host);
  if (is_fabrics_write(sqe)) return fetch_fabrics_data(std::move(request));
  execute(request);
}

void RdmaConnection::fetch_fabrics_data(Request request) {
  const std::uint32_t bytes = request.sqe.sgl.length;
  if (bytes > kAdminInCapsuleBytes) return respond(request.sqe.cid, nvme::dnr(nvme::kDataSglLengthInvalid));
  request.sqe.sgl = nvme::in_capsule_sgl(bytes);
  request.data = allocate_bytes(bytes);
  request.data_bytes = bytes;
  read(request.sqe.cid, request.data, bytes, [this, request] { execute(request); });
}

void RdmaConnection::fetch_value(std::uint16_t tag, const Transfer& transfer) {
  read(transfer.cid, transfer.bytes, transfer.command.size, [this, tag] { finish_transfer(tag); });
}

void RdmaConnection::read(std::uint16_t cid, const SharedBytes& to, std::uint32_t bytes,
                          std::function<void()> done) {
  enqueue({.host = host_buffers_[cid],
           .data = {.owner = to, .bytes = {to.get(), bytes}},
           .on_read = std::move(done)});
}

void RdmaConnection::send(Response response) {
  const auto host = host_buffers_.extract(response.cid);
  enqueue({.host = host ? host.mapped() : nvme::KeyedSgl{},
           .data = std::move(response.data),
           .response = response.cqe});
}

void RdmaConnection::enqueue(Operation operation) {
  if (operation.response) set_transport_bytes(transport_bytes() + operation.data.held());
  operations_.push_back(std::move(operation));
}

// Posts the RDMA reads or writes for the operation's data. Only an operation's last work request is signaled:
// the last read, or the response that follows the writes.
void RdmaConnection::post_transfer(Operation& operation) {
  auto rest = operation.data.bytes;
  if (rest.empty()) return;
  const bool reading = !operation.response;
  operation.region =
      connection_.device().register_memory(rest, reading ? unsigned{IBV_ACCESS_LOCAL_WRITE} : 0U);
  for (const auto& block : operation.host.view()) {
    const auto part = rest.first(std::min<std::size_t>(rest.size(), block.length));
    rest = rest.subspan(part.size());
    ibv_send_wr transfer{};
    transfer.opcode = reading ? IBV_WR_RDMA_READ : IBV_WR_RDMA_WRITE;
    if (reading && rest.empty()) transfer.send_flags = IBV_SEND_SIGNALED;
    transfer.wr.rdma = {.remote_addr = block.address, .rkey = block.key};
    connection_.post_send(transfer, verbs::local_buffer(operation.region, part));
    if (rest.empty()) return;
  }
}

void RdmaConnection::post_response(const nvme::Cqe& cqe, const nvme::KeyedSgl& host) {
  auto& buffer = responses_[responses_sent_++ % kMaxPosted];
  buffer = cqe;
  ibv_send_wr response{};
  response.opcode = IBV_WR_SEND;
  response.send_flags = IBV_SEND_SIGNALED;
  // If the device does not support Send with Invalidate, use a plain Send. The host then invalidates its
  // remote key itself.
  if (host.invalidate &&
      (connection_.device().attributes().device_cap_flags & IBV_DEVICE_MEM_MGT_EXTENSIONS) != 0) {
    response.opcode = IBV_WR_SEND_WITH_INV;
    response.invalidate_rkey = host.blocks[0].key;
  }
  connection_.post_send(response, verbs::local_buffer(response_region_, nvme::wire_bytes(buffer)));
}

void RdmaConnection::finish_operation() {
  Operation& operation = operations_.front();
  if (operation.response) set_transport_bytes(transport_bytes() - operation.data.held());
  moved_bytes_ += operation.data.bytes.size();
  const auto on_read = std::move(operation.on_read);
  operations_.pop_front();
  --posted_;
  operation_deadline_.reset();
  if (on_read && is_open()) on_read();
}

void RdmaConnection::check_transport_deadlines(TimePoint now) {
  if (operations_.empty()) return;
  if (!operation_deadline_)
    operation_deadline_ = now + transfer_timeout(operations_.front().data.bytes.size());
  if (now > *operation_deadline_) close("timed out waiting for an RDMA transfer");
}

void RdmaConnection::fail(std::string_view reason) noexcept {
  target().count_fatal_error(*this, reason);
  close(reason);
}

// Any connection manager event after ESTABLISHED closes the connection, so a pending event counts as a
// disconnect.
bool RdmaConnection::host_has_disconnected() const noexcept {
  pollfd events{.fd = connection_.id()->channel->fd, .events = POLLIN, .revents = 0};
  return cm_established_ && ::poll(&events, 1, 0) > 0;
}

void RdmaConnection::close_transport() noexcept {
  connection_.close();
  operations_.clear();
  posted_ = 0;
}

}  // namespace akv::softcard
