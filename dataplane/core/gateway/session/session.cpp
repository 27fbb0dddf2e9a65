// The socket side of a session: framing, flow control and timeouts. Frames are handled in handlers.cpp.
#include "gateway/session/session.hpp"

#include <sys/epoll.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <utility>

namespace akv::gateway {
namespace {

using wire::FrameStatus;

// Limits on the work per socket event, so that one session cannot starve other sessions.
constexpr std::size_t kReadsPerEvent = 16;
constexpr std::size_t kFramesPerEvent = 64;

}  // namespace

Session::Session(const SessionContext& context, ClientSocket socket)
    : context_(context),
      socket_(std::move(socket)),
      id_(context.shared.next_session.fetch_add(1, std::memory_order_relaxed)),
      handshake_secrets_(context.shared.secrets.current()),
      handshake_(*handshake_secrets_),
      reader_(context.shared.inline_memory),
      interest_(EPOLLIN),
      state_since_(context.reactor.now()),
      flush_(context.reactor, [this] { flush(); }) {
  context_.reactor.add(socket_.fd(), interest_, *this);
  context_.counters.add(Counter::sessions_opened);
  context_.shared.sessions.fetch_add(1, std::memory_order_relaxed);
}

Session::~Session() {
  if (namespace_ != nullptr)
    context_.shared.namespaces.add_departed(namespace_name_, namespace_->withdraw(id_));
  context_.shared.sessions.fetch_sub(1, std::memory_order_relaxed);
}

void Session::close() noexcept {
  if (std::exchange(state_, State::closed) == State::closed) return;
  context_.reactor.remove(socket_.fd());
  context_.reactor.cancel(backlog_timer_);
  context_.reactor.cancel(clear_timer_);
  abandon_requests();
  socket_.close();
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
  if (entry != secrets->end() && entry->second == secret_) return choose_budgets();
  if (!revoked_since_) revoked_since_ = context_.reactor.now();
  shut_down();
  cancel_requests();
}

void Session::choose_budgets() {
  budgets_ = context_.shared.budgets_of(namespace_name_);
  reader_.set_budget(budgets_.inline_memory);
  keyspace_ = nullptr;
}

void Session::on_events(std::uint32_t events) noexcept {
  if ((events & EPOLLOUT) != 0) flush();
  if (state_ == State::closed || (events & (EPOLLIN | EPOLLHUP | EPOLLERR)) == 0) return;
  if (wants_input()) return read_some();
  // Close on a hang-up even while input is paused, because epoll would report it again on every iteration.
  if ((events & (EPOLLHUP | EPOLLERR)) != 0) close();
}

void Session::read_some() {
  std::size_t budget = kFramesPerEvent;
  for (std::size_t i = 0; i < kReadsPerEvent; ++i) {
    if (state_ == State::closed) return;
    if (state_ == State::closing) return discard_input();
    if (!wants_input()) return flush_.request();
    const std::span<std::byte> buffer = reader_.buffer();
    const long received = socket_.receive(buffer);
    if (received < 0 && errno == EINTR) continue;
    if (received < 0 && errno == EAGAIN) return;
    if (received < 0 && errno == ETOOMANYREFS)
      return fail_stream(
          "received descriptors without a REGISTER, or the gateway is out of file descriptors");
    if (received <= 0) return close();
    reader_.received(static_cast<std::size_t>(received));
    process_frames(budget);
    if (static_cast<std::size_t>(received) < buffer.size()) return;
  }
}

// Handles up to `budget` buffered frames, and decrements `budget` for each. Flow control is checked before
// each frame, because one read can contain many small requests with large replies.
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
  if (backlog_) flush_.request();
  if (backlog_ || !reader_.in_frame()) {
    frame_since_.reset();
  } else if (!frame_since_) {
    frame_since_ = context_.reactor.now();
  }
}

// Schedules the processing of buffered frames with a timer, because such frames raise no socket event.
void Session::resume_backlog() {
  if (!backlog_ || backlog_timer_ != 0 || !may_process()) return;
  backlog_timer_ = context_.reactor.call_at(context_.reactor.now(), [this] {
    backlog_timer_ = 0;
    std::size_t budget = kFramesPerEvent;
    process_frames(budget);
    flush_.request();
  });
}

// Reads and drops the input of a closing session. Closing a socket with unread input resets the connection,
// and the client would lose the final ERROR.
void Session::discard_input() {
  std::array<std::byte, 16'384> scratch;
  for (std::size_t i = 0; i < kReadsPerEvent; ++i) {
    const long received = socket_.receive(scratch);
    if (received < 0 && errno == EINTR) continue;
    if (received < 0 && errno == EAGAIN) return;
    if (received <= 0) return close();
  }
}

void Session::flush() {
  if (state_ == State::closed) return;
  const std::size_t before = output_.pending();
  switch (output_.flush(socket_.fd())) {
    case SendQueue::Flush::broken:
      return close();
    case SendQueue::Flush::blocked:
      extend_write_deadline(before - output_.pending());
      break;
    case SendQueue::Flush::done:
      write_deadline_.reset();
      if (state_ == State::closing) ::shutdown(socket_.fd(), SHUT_WR);
      if (shutting_down_ && outstanding_.empty()) return close();
      break;
  }
  update_interest();
  resume_backlog();
}

// Extends the deadline for reading replies in proportion to `bytes_sent`, so that a client cannot keep the
// gateway's memory allocated by reading a byte at a time.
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
  // Restart the frame timeout when reading resumes, because the gateway caused the delay.
  if ((events & ~interest_ & EPOLLIN) != 0 && frame_since_) frame_since_ = context_.reactor.now();
  if (std::exchange(interest_, events) != events) context_.reactor.modify(socket_.fd(), events);
}

void Session::check_timeouts() {
  const TimePoint now = context_.reactor.now();
  if (state_ == State::hello && now - state_since_ > limits().hello_timeout)
    return fail_stream("timed out waiting for HELLO");
  if (state_ == State::closing && now - state_since_ > limits().close_timeout) return close();
  // If the client has died but a forked child keeps its socket open, force an end of file. Requests that are
  // already queued, such as a CLEAR, are read before the end of file.
  if (lease_ != nullptr && !lease_->confirm()) ::shutdown(socket_.fd(), SHUT_RD);
  // Without this timeout, a client whose secret was revoked could stay connected by never reading all
  // replies.
  if (revoked_since_ && now - *revoked_since_ > limits().write_timeout) return close();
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
