#include "card/controller.hpp"

#include <algorithm>
#include <bit>
#include <stdexcept>
#include <utility>

#include "base/events.hpp"
#include "card/card_status.hpp"
#include "card/io_queue.hpp"
#include "card/nvme_card.hpp"
#include "nvme/status.hpp"

namespace akv::card {
namespace {

enum Tag : std::uint32_t { kBringUp, kKeepAlive, kAsyncEvent, kControllerStatus, kLogPage, kUsage, kAbort };

constexpr std::uint32_t kMaxAborts = 16;
static_assert(kMaxAborts + 5 < kAdminDepth);
// Backoff resets only after this much uptime, so a flapping card is retried less and less often.
constexpr std::chrono::seconds kStableUptime{10};

std::string format_path(const CardPath& path) {
  const bool v6 = path.traddr.find(':') != std::string::npos;
  return path.transport + "://" + (v6 ? "[" + path.traddr + "]" : path.traddr) + ":" + path.trsvcid;
}

}  // namespace

Controller::Controller(NvmeCard& card, std::function<void()> on_stopped)
    : card_(card),
      reactor_(*card.workers[card.owner]),
      config_(*card.config),
      on_stopped_(std::move(on_stopped)),
      backoff_(config_.backoff_first, config_.backoff_cap, make_uniform()) {}

Controller::~Controller() = default;

void Controller::start(std::vector<CardPath> paths) {
  paths_ = std::move(paths);
  if (!stopping_) connect();
}

void Controller::set_paths(std::vector<CardPath> paths) {
  paths_ = std::move(paths);
  path_index_ = 0;
  tried_paths_ = 0;
  if (phase_ == Phase::waiting) {
    backoff_.reset();
    cancel_timers();
    return connect();
  }
  if (phase_ == Phase::closing) skip_backoff_ = true;
  const bool in_use = phase_ == Phase::admin || phase_ == Phase::queues || phase_ == Phase::live;
  if (!in_use || std::ranges::find(paths_, *path_) != paths_.end()) return;
  skip_backoff_ = true;
  fail(CardFault::path_removed, "the path was removed from the plan");
}

void Controller::stop() {
  if (std::exchange(stopping_, true)) return;
  if (phase_ == Phase::idle || phase_ == Phase::waiting) {
    close_all("the card was removed");
  } else if (phase_ != Phase::closing && phase_ != Phase::stopped) {
    fail(CardFault::none, "the card was removed");
  }
}

// Selects the next usable path. If there is none, fails the attempt with CardFault::no_path.
std::optional<fabric::Address> Controller::next_address() {
  std::string reason = "no path is listed";
  for (std::size_t tries = 0; tries < paths_.size(); ++tries) {
    path_ = paths_[path_index_ % paths_.size()];
    card_.status.set_path(format_path(*path_));
    try {
      return fabric::Address(path_->traddr, path_->trsvcid, fabric::parse_transport(path_->transport));
    } catch (const std::invalid_argument& error) {
      reason = error.what();
    }
    ++path_index_;
  }
  fail(CardFault::no_path, reason);
  return std::nullopt;
}

void Controller::connect() {
  ++generation_;
  phase_ = Phase::admin;
  queues_requested_ = queues_completed_ = 0;
  connected_mask_ = 0;
  csts_pending_ = usage_pending_ = false;
  aborts_outstanding_ = 0;
  card_.status.count_attempt();
  card_.status.set_connecting();
  address_ = next_address();
  if (!address_) return;
  bring_up_ =
      std::make_unique<BringUp>(card_.identity, static_cast<std::uint32_t>(config_.keep_alive.count()),
                                config_.queue_depth, static_cast<std::uint16_t>(card_.workers.size()));
  try {
    admin_ = fabric::make_queue_pair(reactor_,
                                     {.address = *address_,
                                      .connect_timeout = config_.connect_timeout,
                                      .depth = kAdminDepth,
                                      .header_digest = config_.header_digest,
                                      .data_digest = config_.data_digest,
                                      .dhchap_secret = config_.dhchap_secret,
                                      .dhchap_ctrl_secret = config_.dhchap_ctrl_secret},
                                     *this);
  } catch (const std::invalid_argument& error) {
    return fail(CardFault::no_path, error.what());
  }
  admin_->start();
  // Armed after the queue pair's own timer, so a TCP connect timeout is reported as unreachable rather than
  // hung.
  if (phase_ != Phase::admin) return;
  attempt_timer_ = reactor_.call_after(config_.connect_timeout, [this] {
    attempt_timer_ = 0;
    fail(CardFault::hung, "controller initialization timed out after " +
                              std::to_string(config_.connect_timeout.count()) + " ms");
  });
}

void Controller::send(const fabric::Command& command, std::uint32_t tag) {
  // The queue cannot be full: it holds at most Keep Alive, Property Get, AER, Get Log Page, Identify and
  // kMaxAborts.
  [[maybe_unused]] const bool accepted = admin_->submit(command, tag);
}

void Controller::on_open() noexcept {
  send(bring_up_->command(), kBringUp);
}

void Controller::on_response(std::uint32_t tag, const fabric::Response& response) noexcept {
  switch (static_cast<Tag>(tag)) {
    case kBringUp:
      return on_bring_up(response);
    case kKeepAlive:
      return on_keep_alive(response.cqe.status());
    case kAsyncEvent:
      return on_async_event(response);
    case kControllerStatus:
      return on_controller_status(response.cqe);
    case kUsage:
      return on_usage(response.cqe.status());
    case kLogPage:
      aer_due_ = true;
      return;
    case kAbort:  // the aborted command's own completion carries the outcome
      --aborts_outstanding_;
      return;
  }
}

void Controller::on_keep_alive(nvme::Status status) {
  keep_alive_sent_.reset();
  if (status != nvme::kSuccess)
    fail(CardFault::refused, "Keep Alive failed: " + nvme::describe_status(status));
}

void Controller::on_bring_up(const fabric::Response& response) {
  const bool first = !bring_up_->connected();
  switch (bring_up_->on_response(response)) {
    case BringUp::Next::send:
      send(bring_up_->command(), kBringUp);
      break;
    case BringUp::Next::wait_and_send:
      step_timer_ = reactor_.call_after(kReadyPollInterval, [this] {
        step_timer_ = 0;
        send(bring_up_->command(), kBringUp);
        admin_->flush();
      });
      break;
    case BringUp::Next::done:
      return open_queues();
    case BringUp::Next::failed:
      return fail(bring_up_->failure(), bring_up_->reason());
  }
  // The controller starts its keep-alive timer at Connect.
  if (first) keep_alive_timer_ = reactor_.call_after(config_.keep_alive / 2, [this] { keep_alive_tick(); });
}

void Controller::open_queues() {
  phase_ = Phase::queues;
  const ControllerInfo& info = bring_up_->info();
  queues_requested_ = info.queues;
  for (std::size_t worker = 0; worker < queues_requested_; ++worker) {
    const QueueParams params{generation_, static_cast<std::uint16_t>(worker + 1), info, *address_};
    card_.post(card_.owner, worker,
               [card = card_.shared_from_this(), worker, params] { card->queues[worker]->open(params); });
  }
}

void Controller::on_queue_open(std::size_t worker, std::uint64_t generation) {
  if (generation != generation_ || phase_ != Phase::queues) return;
  connected_mask_ |= std::uint64_t{1} << worker;
  on_queue_connect_done();
}

void Controller::on_queue_lost(std::size_t worker, std::uint64_t generation, CardFault fault,
                               const std::string& reason) {
  if (generation != generation_) return;
  if (phase_ == Phase::queues && fault == CardFault::refused) {
    queue_connect_error_ = reason;
    on_queue_connect_done();
  } else if (phase_ == Phase::queues || phase_ == Phase::live) {
    fail(fault, "I/O queue " + std::to_string(worker + 1) + ": " + reason);
  }
}

void Controller::on_queue_connect_done() {
  if (++queues_completed_ < queues_requested_) return;
  if (connected_mask_ == 0) return fail(CardFault::too_few_queues, queue_connect_error_);
  go_live();
}

void Controller::go_live() {
  phase_ = Phase::live;
  live_since_ = reactor_.now();
  tried_paths_ = 0;
  reactor_.cancel(std::exchange(attempt_timer_, 0));
  aer_due_ = true;
  card_.strikes.store(0);
  logged_fault_ = card_.recent_fault.at(live_since_);
  card_.capacity_bytes.store(bring_up_->info().capacity_bytes);
  card_.used_bytes.store(bring_up_->info().used_bytes);
  card_.max_value_bytes.store(bring_up_->info().max_value_bytes);
  card_.serving.store(connected_mask_);
  card_.live_generation.store(generation_);
  if (std::exchange(was_live_, true)) card_.status.count_reconnect();
  const auto connected = static_cast<std::size_t>(std::popcount(connected_mask_));
  card_.status.set_live(connected < card_.workers.size()
                            ? std::to_string(connected) + " I/O queues for " +
                                  std::to_string(card_.workers.size()) + " workers"
                            : "");
}

void Controller::keep_alive_tick() {
  keep_alive_timer_ = 0;
  if (keep_alive_sent_ && reactor_.now() - *keep_alive_sent_ >= config_.keep_alive) {
    return fail(CardFault::hung,
                "Keep Alive timed out after " + std::to_string(config_.keep_alive.count()) + " ms");
  }
  keep_alive_timer_ = reactor_.call_after(config_.keep_alive / 2, [this] { keep_alive_tick(); });
  if (!keep_alive_sent_) {
    keep_alive_sent_ = reactor_.now();
    send({.sqe = nvme::make_keep_alive()}, kKeepAlive);
  }
  poll_csts();
  poll_usage();
  log_fault_change();
  // Resubmit the AER only on a tick, so that a controller that completes it immediately cannot cause a busy
  // loop.
  if (phase_ == Phase::live && std::exchange(aer_due_, false)) {
    send({.sqe = nvme::make_async_event_request()}, kAsyncEvent);
  }
  admin_->flush();
}

void Controller::log_fault_change() {
  const CardFault fault = card_.recent_fault.at(reactor_.now());
  if (phase_ != Phase::live || std::exchange(logged_fault_, fault) == fault) return;
  log_event(fault == CardFault::none ? Level::info : Level::warning, "card_fault",
            {{"serial", card_.serial}, {"fault", to_string(fault)}});
}

// A controller can still complete Keep Alive after it has set Controller Fatal Status (Base 2.0, 3.1.3.6).
void Controller::poll_csts() {
  if (phase_ != Phase::live || std::exchange(csts_pending_, true)) return;
  send({.sqe = nvme::make_property_get(nvme::Property::csts)}, kControllerStatus);
}

void Controller::on_controller_status(const nvme::Cqe& cqe) {
  csts_pending_ = false;
  if (cqe.status() != nvme::kSuccess) {
    return fail(CardFault::refused, "cannot read CSTS: " + nvme::describe_status(cqe.status()));
  }
  const nvme::Csts status{cqe.dw0};
  if (status.fatal())
    return fail(CardFault::controller_fatal, "the controller reports a fatal status (CSTS.CFS)");
  if (!status.ready())
    return fail(CardFault::controller_fatal, "the controller is no longer ready (CSTS.RDY)");
}

void Controller::poll_usage() {
  if (phase_ != Phase::live || std::exchange(usage_pending_, true)) return;
  const iovec vector{&usage_, sizeof usage_};
  send({.sqe = nvme::make_identify(static_cast<std::uint8_t>(nvme::Cns::namespace_command_set),
                                   bring_up_->info().nsid, nvme::kCsiKeyValue),
        .direction = fabric::Direction::controller_to_host,
        .data = std::span(&vector, 1)},
       kUsage);
}

void Controller::on_usage(nvme::Status status) {
  usage_pending_ = false;
  if (status == nvme::kSuccess) card_.used_bytes.store(usage_.nuse);
}

void Controller::on_async_event(const fabric::Response& response) {
  if (response.cqe.status() != nvme::kSuccess) return;  // AER is not supported
  const nvme::AsyncEvent event = nvme::parse_async_event(response.cqe.dw0);
  log_event(Level::warning, "card_async_event",
            {{"serial", card_.serial}, {"type", event.type}, {"info", event.info}});
  if (event.namespace_changed()) {
    skip_backoff_ = true;
    return fail(CardFault::namespaces_changed, "the controller's namespaces changed");
  }
  read_log_page(event.log_page);
}

// Reading the page unmasks further events of this type (Base 2.0, 5.2). The content is ignored.
void Controller::read_log_page(std::uint8_t page) {
  const iovec vector{log_page_.data(), log_page_.size()};
  send({.sqe = nvme::make_get_log_page(page, static_cast<std::uint32_t>(log_page_.size())),
        .direction = fabric::Direction::controller_to_host,
        .data = std::span(&vector, 1)},
       kLogPage);
}

void Controller::abort(std::size_t worker, std::uint64_t generation, std::uint16_t cid) {
  if (generation != generation_ || phase_ != Phase::live) return;
  if (aborts_outstanding_ >= std::min<std::uint32_t>(bring_up_->info().aborts, kMaxAborts)) return;
  ++aborts_outstanding_;
  send({.sqe = nvme::make_abort(static_cast<std::uint16_t>(worker + 1), cid)}, kAbort);
  admin_->flush();
}

void Controller::on_closed(fabric::DisconnectReason cause, const std::string& reason) noexcept {
  release_admin_queue();
  if (phase_ != Phase::closing) fail(to_card_fault(cause), reason);
}

// Takes the card out of service, closes its queues and schedules a reconnect.
void Controller::fail(CardFault fault, const std::string& reason) {
  if (phase_ == Phase::live && reactor_.now() - live_since_ >= kStableUptime) backoff_.reset();
  if (phase_ != Phase::live) {
    ++path_index_;
    ++tried_paths_;
  }
  if (!stopping_) {
    card_.status.set_fault(fault, reason);
    card_.recent_fault.record(fault, reactor_.now());
  }
  close_all(reason);
}

void Controller::close_all(const std::string& reason) {
  phase_ = Phase::closing;
  card_.live_generation.store(0);
  card_.serving.store(0);
  cancel_timers();
  keep_alive_sent_.reset();
  if (admin_) admin_->close(reason);
  queues_closing_ = queues_requested_ + 1;
  for (std::size_t worker = 0; worker < queues_requested_; ++worker) {
    card_.post(card_.owner, worker,
               [card = card_.shared_from_this(), worker, generation = generation_, reason] {
                 card->queues[worker]->close(reason);
                 card->post(worker, card->owner,
                            [card, generation] { card->controller->on_queue_closed(generation); });
               });
  }
  on_queue_closed(generation_);
}

void Controller::on_queue_closed(std::uint64_t generation) {
  if (generation != generation_ || --queues_closing_ > 0) return;
  if (stopping_) {
    phase_ = Phase::stopped;
    card_.status.set_stopped();
    on_stopped_();
    return;
  }
  schedule_reconnect();
}

void Controller::schedule_reconnect() {
  phase_ = Phase::waiting;
  const auto delay = std::exchange(skip_backoff_, false) ? std::chrono::milliseconds(0) : next_delay();
  step_timer_ = reactor_.call_after(delay, [this] {
    step_timer_ = 0;
    connect();
  });
}

// Fails over between paths quickly, and backs off once all of them have been tried.
std::chrono::milliseconds Controller::next_delay() {
  const bool round_done = paths_.empty() || tried_paths_ % paths_.size() == 0;
  return round_done ? backoff_.next() : config_.backoff_first;
}

void Controller::cancel_timers() {
  for (TimerId* const timer : {&attempt_timer_, &step_timer_, &keep_alive_timer_}) {
    reactor_.cancel(std::exchange(*timer, 0));
  }
}

// Destruction is deferred because the queue pair may be on the call stack.
void Controller::release_admin_queue() {
  reactor_.defer([retired = std::move(admin_)]() mutable { retired.reset(); });
  admin_.reset();
}

}  // namespace akv::card
