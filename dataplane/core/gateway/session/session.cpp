// The socket side of a session: framing, flow control and timeouts. Frames are handled in handlers.cpp.
#include "gateway/session/session.hpp"

#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <cstring>
#include <utility>

namespace akv::gateway {
namespace {

using wire::FrameStatus;

// Work per event, so that one session cannot starve the others.
constexpr std::size_t kReadsPerEvent = 16;
constexpr std::size_t kFramesPerEvent = 64;
// A well-behaved client has at most two descriptors waiting for their REGISTER frames.
constexpr std::size_t kMaxDescriptors = 4;

}  // namespace

Session::Session(const SessionContext& context, UniqueFd socket, bool local)
    : context_(context),
      socket_(std::move(socket)),
      local_(local),
      id_(context.shared.next_session.fetch_add(1, std::memory_order_relaxed)),
      handshake_secrets_(context.shared.secrets.current()),
      handshake_(*handshake_secrets_),
      reader_(context.shared.inline_memory),
      interest_(EPOLLIN),
      state_since_(context.reactor.now()),
      flush_(context.reactor, [this] { flush(); }) {
  context_.reactor.add(socket_.get(), interest_, *this);
  context_.counters.add(Counter::sessions_opened);
  context_.shared.sessions.fetch_add(1, std::memory_order_relaxed);
}

Session::~Session() {
  context_.shared.sessions.fetch_sub(1, std::memory_order_relaxed);
}

void Session::close() noexcept {
  if (std::exchange(state_, State::closed) == State::closed) return;
  context_.reactor.remove(socket_.get());
  context_.reactor.cancel(backlog_timer_);
  context_.reactor.cancel(clear_timer_);
  socket_.reset();
  abandon_requests();
  regions_ = {};
  descriptors_.clear();
  context_.counters.add(Counter::sessions_closed);
  context_.host.session_closed(*this);
}

void Session::shut_down() {
  shutting_down_ = true;
  flush_.request();
}

void Session::check_secret() {
  const auto secrets = context_.shared.secrets.current();
  if (*secrets == *handshake_secrets_) return;
  const auto entry = secrets->find(namespace_name_);
  if (entry == secrets->end() || entry->second != secret_) shut_down();
}

void Session::on_events(std::uint32_t events) noexcept {
  if ((events & EPOLLOUT) != 0) flush();
  if (state_ == State::closed || (events & (EPOLLIN | EPOLLHUP | EPOLLERR)) == 0) return;
  if (wants_input()) return read_some();
  // epoll would report the hang-up again on every iteration.
  if ((events & (EPOLLHUP | EPOLLERR)) != 0) close();
}

void Session::read_some() {
  std::size_t budget = kFramesPerEvent;
  for (std::size_t i = 0; i < kReadsPerEvent; ++i) {
    if (state_ == State::closed) return;
    if (state_ == State::closing) return discard_input();
    if (!wants_input()) return flush_.request();
    const std::span<std::byte> buffer = reader_.buffer();
    const long received = receive(buffer);
    if (received < 0 && errno == EINTR) continue;
    if (received < 0 && errno == EAGAIN) return;
    if (received <= 0) return close();
    reader_.received(static_cast<std::size_t>(received));
    process_frames(budget);
    if (static_cast<std::size_t>(received) < buffer.size()) return;
  }
}

// Without a control buffer the kernel closes any descriptors that the client sends.
long Session::receive(std::span<std::byte> buffer) {
  if (!regions_granted_) return ::recv(socket_.get(), buffer.data(), buffer.size(), MSG_DONTWAIT);
  alignas(cmsghdr) std::array<char, CMSG_SPACE(kMaxDescriptors * sizeof(int))> control;
  iovec vector{buffer.data(), buffer.size()};
  msghdr message{};
  message.msg_iov = &vector;
  message.msg_iovlen = 1;
  message.msg_control = control.data();
  message.msg_controllen = control.size();
  const ssize_t received = ::recvmsg(socket_.get(), &message, MSG_DONTWAIT | MSG_CMSG_CLOEXEC);
  if (received > 0) collect_descriptors(message);
  return received;
}

void Session::collect_descriptors(msghdr& message) {
  for (cmsghdr* header = CMSG_FIRSTHDR(&message); header != nullptr; header = CMSG_NXTHDR(&message, header)) {
    if (header->cmsg_level != SOL_SOCKET || header->cmsg_type != SCM_RIGHTS) continue;
    const std::size_t count = (header->cmsg_len - CMSG_LEN(0)) / sizeof(int);
    for (std::size_t i = 0; i < count; ++i) {
      int fd = -1;
      std::memcpy(&fd, CMSG_DATA(header) + i * sizeof fd, sizeof fd);
      descriptors_.emplace_back(fd);
    }
    return;
  }
  // The kernel dropped a descriptor at RLIMIT_NOFILE. The placeholder makes its REGISTER fail.
  if ((message.msg_flags & MSG_CTRUNC) != 0) descriptors_.emplace_back();
}

// One read can hold many small requests with large replies, so flow control applies to each frame.
void Session::process_frames(std::size_t& budget) {
  backlog_ = false;
  try {
    while (state_ == State::hello || state_ == State::open) {
      backlog_ = reader_.in_frame() && (budget == 0 || !may_process());
      if (backlog_) break;
      const auto frame = reader_.next();
      if (!frame) break;
      --budget;
      frame_since_.reset();
      handle(*frame);
    }
  } catch (const BadStream& error) {
    return fail_stream(error.text, error.request_id);
  }
  if (state_ == State::open && descriptors_.size() > kMaxDescriptors)
    return fail_stream("received descriptors without a REGISTER");
  if (backlog_) flush_.request();
  if (backlog_ || !reader_.in_frame()) {
    frame_since_.reset();
  } else if (!frame_since_) {
    frame_since_ = context_.reactor.now();
  }
}

// Frames that are already buffered raise no socket event, so a timer picks them up.
void Session::resume_backlog() {
  if (!backlog_ || backlog_timer_ != 0 || !may_process()) return;
  backlog_timer_ = context_.reactor.call_at(context_.reactor.now(), [this] {
    backlog_timer_ = 0;
    std::size_t budget = kFramesPerEvent;
    process_frames(budget);
    flush_.request();
  });
}

// Closing a socket with unread input resets the connection, and the client would lose the final ERROR.
void Session::discard_input() {
  std::array<std::byte, 16'384> scratch;
  for (std::size_t i = 0; i < kReadsPerEvent; ++i) {
    const ssize_t received = ::recv(socket_.get(), scratch.data(), scratch.size(), MSG_DONTWAIT);
    if (received < 0 && errno == EINTR) continue;
    if (received < 0 && errno == EAGAIN) return;
    if (received <= 0) return close();
  }
}

void Session::flush() {
  if (state_ == State::closed) return;
  const std::size_t before = output_.pending();
  switch (output_.flush(socket_.get())) {
    case SendQueue::Flush::broken:
      return close();
    case SendQueue::Flush::blocked:
      extend_write_deadline(before - output_.pending());
      break;
    case SendQueue::Flush::done:
      write_deadline_.reset();
      if (state_ == State::closing) ::shutdown(socket_.get(), SHUT_WR);
      if (shutting_down_ && outstanding_.empty()) return close();
      break;
  }
  update_interest();
  resume_backlog();
}

// The extension is proportional to progress, so a client cannot hold memory by reading a byte at a time.
void Session::extend_write_deadline(std::size_t bytes_sent) {
  const TimePoint latest = context_.reactor.now() + limits().write_timeout;
  const auto extension = transfer_time(bytes_sent, limits().min_read_rate);
  write_deadline_ = write_deadline_ ? std::min<TimePoint>(latest, *write_deadline_ + extension) : latest;
}

bool Session::may_process() const noexcept {
  return output_.pending() <= limits().max_output &&
         outstanding_inline_bytes_ + output_.held() <= limits().session_inline_bytes;
}

bool Session::wants_input() const noexcept {
  return state_ == State::closing || (!backlog_ && output_.pending() <= limits().max_output);
}

void Session::update_interest() {
  std::uint32_t events = 0;
  if (output_.pending() != 0) events |= EPOLLOUT;
  if (wants_input()) events |= EPOLLIN;
  // Time during which we did not read does not count against the client's frame.
  if ((events & ~interest_ & EPOLLIN) != 0 && frame_since_) frame_since_ = context_.reactor.now();
  if (std::exchange(interest_, events) != events) context_.reactor.modify(socket_.get(), events);
}

void Session::check_timeouts() {
  const TimePoint now = context_.reactor.now();
  if (state_ == State::hello && now - state_since_ > limits().hello_timeout)
    return fail_stream("timed out waiting for HELLO");
  if (state_ == State::closing && now - state_since_ > limits().close_timeout) return close();
  const bool reading = state_ == State::open && (interest_ & EPOLLIN) != 0;
  if (reading && frame_since_ && now - *frame_since_ > limits().frame_timeout) {
    return fail_stream("timed out waiting for the rest of a frame");
  }
  if (write_deadline_ && now > *write_deadline_) {
    context_.counters.add(Counter::sessions_stalled);
    close();
  }
}

void Session::fail_stream(std::string_view message, std::uint64_t request_id, FrameStatus status) {
  context_.counters.add(Counter::protocol_errors);
  send_error(request_id, status, message);
  begin_closing();
}

void Session::begin_closing() {
  state_ = State::closing;
  state_since_ = context_.reactor.now();
  frame_since_.reset();
  backlog_ = false;
  abandon_requests();
  flush_.request();
}

}  // namespace akv::gateway
