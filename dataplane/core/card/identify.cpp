#include "card/identify.hpp"

#include <algorithm>
#include <optional>
#include <utility>

#include "base/reactor.hpp"
#include "nvme/status.hpp"

namespace akv::card {
namespace {

using nvme::Cns;
using Next = IdentifySequence::Next;

constexpr std::size_t kMaxNamespaces = 32;  // bounds the work for a very long list

template <std::size_t N>
std::string printable(const char (&field)[N]) {
  std::string text(nvme::trimmed(field));
  std::ranges::replace_if(text, [](char c) { return c < ' ' || c > '~'; }, '?');
  return text;
}

}  // namespace

IdentifySequence::IdentifySequence(const IdentifyTarget& target)
    : enabler_({.host_nqn = target.host_nqn,
                .host_id = target.host_id,
                .subsystem_nqn = target.subsystem_nqn,
                .serial = {},
                .namespace_uuid = {}},
               0, ControllerEnabler::CommandSets::any) {}

transport::Command IdentifySequence::command() {
  transport::Command command;
  const auto identify = [](Cns cns, std::uint32_t nsid) {
    return nvme::make_identify(static_cast<std::uint8_t>(cns), nsid, 0);
  };
  switch (step_) {
    case Step::start:
      return enabler_.command();
    case Step::controller:
      command.sqe = identify(Cns::controller, 0);
      break;
    case Step::namespaces:
      command.sqe = identify(Cns::active_namespaces, 0);
      break;
    case Step::descriptors:
      command.sqe = identify(Cns::namespace_descriptors, info_.namespaces[index_].nsid);
      break;
    case Step::kv_namespace:
      command.sqe = nvme::make_identify(static_cast<std::uint8_t>(Cns::namespace_command_set),
                                        info_.namespaces[index_].nsid, nvme::kCsiKeyValue);
      break;
  }
  buffer_.fill(std::byte{0});
  vector_[0] = {buffer_.data(), buffer_.size()};
  command.direction = transport::Direction::controller_to_host;
  command.data = vector_;
  return command;
}

Next IdentifySequence::on_response(const transport::Response& response) {
  if (step_ == Step::start) return on_enable_response(response);
  const nvme::Status status = response.cqe.status();
  if (status != nvme::kSuccess) {
    if (step_ == Step::namespaces) return Next::done;  // the namespace list is optional
    if (step_ == Step::descriptors || step_ == Step::kv_namespace) return next_descriptors();
    return fail("Identify Controller failed: " + nvme::describe_status(status));
  }
  if (response.received && *response.received != nvme::kIdentifyBytes) {
    return fail("Identify returned " + std::to_string(*response.received) + " bytes");
  }
  switch (step_) {
    case Step::namespaces:
      return on_namespaces();
    case Step::descriptors:
      return on_descriptors();
    case Step::kv_namespace:
      return on_kv_namespace();
    default:
      return on_controller();
  }
}

Next IdentifySequence::on_enable_response(const transport::Response& response) {
  const Next next = enabler_.on_response(response);
  if (next == Next::failed) return fail(enabler_.reason());
  return next == Next::done ? advance_to(Step::controller) : next;
}

Next IdentifySequence::advance_to(Step step) noexcept {
  step_ = step;
  return Next::send;
}

Next IdentifySequence::fail(std::string reason) {
  reason_ = std::move(reason);
  return Next::failed;
}

Next IdentifySequence::on_controller() {
  const auto id = nvme::read_wire<nvme::IdentifyController>(std::span<const std::byte>(buffer_));
  info_.serial = printable(id.sn);
  info_.model = printable(id.mn);
  info_.firmware = printable(id.fr);
  info_.nqn = printable(id.subnqn);
  info_.multi_controller = (id.cmic & nvme::kCmicMultiController) != 0;
  return advance_to(Step::namespaces);
}

Next IdentifySequence::on_namespaces() {
  const auto list = nvme::read_wire<nvme::NamespaceList>(std::span<const std::byte>(buffer_));
  for (const std::uint32_t nsid : list.nsid) {
    if (nsid == 0 || info_.namespaces.size() == kMaxNamespaces) break;
    info_.namespaces.push_back({.nsid = nsid, .identifiers = {}});
  }
  return info_.namespaces.empty() ? Next::done : advance_to(Step::descriptors);
}

Next IdentifySequence::on_descriptors() {
  info_.namespaces[index_].identifiers = nvme::parse_descriptors(buffer_);
  if (info_.namespaces[index_].identifiers.csi == nvme::kCsiKeyValue) return advance_to(Step::kv_namespace);
  return next_descriptors();
}

Next IdentifySequence::on_kv_namespace() {
  const auto id = nvme::read_wire<nvme::IdentifyKvNamespace>(std::span<const std::byte>(buffer_));
  info_.namespaces[index_].capacity_bytes = id.nsze;
  info_.namespaces[index_].used_bytes = id.nuse;
  return next_descriptors();
}

Next IdentifySequence::next_descriptors() {
  return ++index_ < info_.namespaces.size() ? advance_to(Step::descriptors) : Next::done;
}

namespace {

// Runs an IdentifySequence on a private reactor.
class IdentifySession final : private transport::QueuePairListener {
 public:
  IdentifySession(const IdentifyTarget& target, std::chrono::milliseconds deadline)
      : sequence_(target), deadline_(deadline), address_(target.address.text()) {
    queue_ = transport::make_queue_pair(reactor_,
                                        {.address = target.address,
                                         .connect_timeout = deadline,
                                         .depth = kAdminDepth,
                                         .dhchap_secret = target.dhchap_secret},
                                        *this);
  }

  SubsystemInfo run() {
    [[maybe_unused]] const TimerId timer = reactor_.call_after(
        deadline_, [this] { finish("timed out after " + std::to_string(deadline_.count()) + " ms"); });
    // Start inside the loop, because start() may call on_closed() synchronously.
    reactor_.defer([this] { queue_->start(); });
    reactor_.run();
    if (outcome_ == Outcome::done) return sequence_.info();
    if (outcome_ == Outcome::refused) throw Refused(address_ + ": " + reason_);
    throw Unreachable(reason_.starts_with(address_) ? reason_ : address_ + ": " + reason_);
  }

 private:
  enum class Outcome : std::uint8_t { open, done, refused };

  void on_open() noexcept override { send_next(); }
  void on_response(std::uint32_t /*tag*/, const transport::Response& response) noexcept override {
    switch (sequence_.on_response(response)) {
      case Next::send:
        return send_next();
      case Next::wait_and_send: {
        [[maybe_unused]] const TimerId timer =
            reactor_.call_after(kReadyPollInterval, [this] { send_next(); });
        return;
      }
      case Next::done:
        outcome_ = Outcome::done;
        return finish("done");
      case Next::failed:
        outcome_ = Outcome::refused;
        reason_ = sequence_.reason();
        return finish(reason_);
    }
  }
  void on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept override {
    if (cause == transport::DisconnectReason::auth_failed) outcome_ = Outcome::refused;
    if (reason_.empty()) reason_ = reason;
    reactor_.stop();
  }

  void send_next() {
    // The queue cannot be full: only one command is outstanding.
    [[maybe_unused]] const bool accepted = queue_->submit(sequence_.command(), 0);
    queue_->flush();
  }
  // Defers the close until the queue pair's callback has returned.
  void finish(const std::string& reason) {
    reactor_.defer([this, reason] { queue_->close(reason); });
  }

  Reactor reactor_;
  IdentifySequence sequence_;
  const std::chrono::milliseconds deadline_;
  const std::string address_;
  std::shared_ptr<transport::QueuePair> queue_;
  Outcome outcome_{Outcome::open};
  std::string reason_;
};

}  // namespace

SubsystemInfo identify_subsystem(const IdentifyTarget& target, std::chrono::milliseconds deadline) {
  return IdentifySession(target, deadline).run();
}

}  // namespace akv::card
