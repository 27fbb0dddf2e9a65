#include "card/blocking_queue.hpp"

#include <thread>

#include "card/card_status.hpp"
#include "nvme/status.hpp"
#include "transport/tls_negotiation.hpp"

namespace akv::card {
namespace {

// Timeout of each Reactor::run_once(). The timeout is short because it can delay a result: run_once() waits
// for events even after a deferred task has completed the awaited command.
constexpr std::chrono::milliseconds kPollInterval{50};

}  // namespace

BlockingQueue::BlockingQueue(Reactor& reactor, const transport::QueuePairConfig& config)
    : reactor_(reactor),
      address_(config.address.text()),
      timeout_(config.connect_timeout),
      queue_pair_(transport::make_admin_queue_pair(transport::make_queue_pair, reactor, config, *this)) {}

BlockingQueue::~BlockingQueue() {
  reactor_.cancel(timer_);
  queue_pair_->close("done");
}

void BlockingQueue::initialize(BringUp& bring_up) {
  restart_timer();
  for (NextStep next = NextStep::send; next != NextStep::done;) {
    next = bring_up.on_response(exchange(bring_up.command()));
    if (next == NextStep::failed) throw Refused(address_ + ": " + bring_up.reason());
    if (next == NextStep::wait_and_send) std::this_thread::sleep_for(kReadyPollInterval);
  }
}

transport::Response BlockingQueue::call(const transport::Command& command, const std::string& operation) {
  restart_timer();
  const transport::Response response = exchange(command);
  if (const nvme::Status status = response.cqe.status(); status != nvme::kSuccess)
    throw Refused(address_ + ": " + operation + " failed: " + nvme::describe_status(status));
  return response;
}

void BlockingQueue::restart_timer() {
  reactor_.cancel(timer_);
  timed_out_ = false;
  timer_ = reactor_.call_at(monotonic_now() + timeout_, [this] { timed_out_ = true; });
}

template <typename Done>
void BlockingQueue::run_until(Done done) {
  while (!timed_out_ && !close_cause_ && !done())
    reactor_.run_once(kPollInterval);
  // Check the timeout first, so that the message does not depend on a race with the transport's connect
  // timer.
  if (timed_out_) {
    queue_pair_->close("timed out");
    throw Unreachable(address_ + ": timed out after " + std::to_string(timeout_.count()) + " ms");
  }
  if (done()) return;
  const std::string message =
      close_reason_.starts_with(address_) ? close_reason_ : address_ + ": " + close_reason_;
  const CardFault fault = to_card_fault(*close_cause_);
  if (fault == CardFault::auth_failed || fault == CardFault::tls_failed) throw Refused(message);
  throw Unreachable(message);
}

transport::Response BlockingQueue::exchange(const transport::Command& command) {
  if (!open_ && !close_cause_) queue_pair_->start();
  run_until([this] { return open_; });
  response_.reset();
  // Only one command is outstanding, so submit() fails only on a closed queue, which run_until() reports.
  if (queue_pair_->submit(command, 0)) queue_pair_->flush();
  run_until([this] { return response_.has_value(); });
  return *response_;
}

void BlockingQueue::on_response(std::uint32_t /*tag*/, const transport::Response& response) noexcept {
  response_ = response;
}

void BlockingQueue::on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept {
  close_cause_ = cause;
  close_reason_ = reason;
}

}  // namespace akv::card
