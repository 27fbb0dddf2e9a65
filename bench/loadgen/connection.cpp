#include "connection.hpp"

#include "nvme/status.hpp"

namespace akv::loadgen {
namespace {

constexpr auto kTimeout = std::chrono::seconds(10);
constexpr auto kPollInterval = std::chrono::milliseconds(50);

}  // namespace

Connection::Connection(Reactor& reactor, const transport::QueuePairConfig& config)
    : reactor_(reactor), queue_pair_(transport::make_queue_pair(reactor, config, *this)) {
  queue_pair_->start();
  run_until([this] { return open_; }, "connecting");
}

Connection::~Connection() {
  listener_ = nullptr;
  queue_pair_->close("done");
}

template <typename Done>
void Connection::run_until(Done done, const std::string& operation) {
  const Deadline deadline(monotonic_now(), kTimeout);
  while (!done()) {
    if (closed_) throw LoadError(operation + ": " + *closed_);
    if (deadline.passed(monotonic_now())) throw LoadError(operation + ": timed out after 10 s");
    reactor_.run_once(kPollInterval);
  }
}

transport::Response Connection::call(const transport::Command& command, const std::string& operation) {
  response_.reset();
  if (!queue_pair_->submit(command, 0)) throw LoadError(operation + ": submission failed");
  queue_pair_->flush();
  run_until([this] { return response_.has_value(); }, operation);
  const auto status = response_->cqe.status();
  if (status != nvme::kSuccess) throw LoadError(operation + ": " + nvme::describe_status(status));
  return *response_;
}

transport::QueuePair& Connection::attach(transport::QueuePairListener& listener) noexcept {
  listener_ = &listener;
  return *queue_pair_;
}

void Connection::on_response(std::uint32_t tag, const transport::Response& response) noexcept {
  if (listener_ != nullptr) return listener_->on_response(tag, response);
  response_ = response;
}

void Connection::on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept {
  closed_ = reason;
  if (listener_ != nullptr) listener_->on_closed(cause, reason);
}

}  // namespace akv::loadgen
