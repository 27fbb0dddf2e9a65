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
constexpr std::uint32_t kMaxKeepAlives = 6;
static_assert(kMaxAborts + kMaxKeepAlives + 4 < kAdminDepth);
// A Keep Alive that takes this much longer than the shortest round trip has met a queue.
constexpr std::chrono::milliseconds kQueuedKeepAlive{5};
// Backoff resets only after this much uptime, so a flapping card is retried less and less often.
constexpr std::chrono::seconds kStableUptime{10};

std::string format_path(const CardPath& path) {
  const bool v6 = path.traddr.find(':') != std::string::npos;
  return path.transport + "://" + (v6 ? "[" + path.traddr + "]" : path.traddr) + ":" + path.trsvcid;
}

// Adds the cause and the fix to a reason that is only a status code.
std::string explain(CardFault fault, const std::string& reason) {
  if (fault != CardFault::connection_limit) return reason;
  return reason +
         "; the card is at its connection limit, and each gateway needs thread_pool_size + 1 connections: "
         "raise the limit (akv-softcard serve --max-connections) or lower thread_pool_size";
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
  paths_.set_paths(std::move(paths));
  if (!stopping_) connect();
}

void Controller::set_paths(std::vector<CardPath> paths) {
  const bool in_use = phase_ == Phase::admin || phase_ == Phase::queues || phase_ == Phase::live;
  probe_.reset();
  if (paths_.set_paths(std::move(paths), in_use ? paths_.current() : std::nullopt)) return;
  if (in_use) reconnect(CardFault::path_removed, "the path was removed from the plan");
  retry_now();
}

void Controller::retry_now() {
  card_.health.skip_backoff(reactor_.now());
  if (phase_ == Phase::waiting) {
    backoff_.reset();
    cancel_timers();
    connect();
  } else if (phase_ == Phase::closing) {
    skip_backoff_ = true;
  } else if (phase_ == Phase::live) {
    const auto worker = static_cast<std::size_t>(std::countr_zero(connected_mask_));
    card_.post(worker, [card = card_.shared_from_this(), worker] { card->queues[worker]->schedule_probe(); });
  }
}

void Controller::stop() {
  if (std::exchange(stopping_, true)) return;
  if (phase_ == Phase::idle || phase_ == Phase::waiting) {
    close_all("the card was removed");
  } else if (phase_ != Phase::closing && phase_ != Phase::stopped) {
    fail(CardFault::none, "the card was removed");
  }
}

void Controller::connect() {
  ++attempt_;
  phase_ = Phase::admin;
  queues_requested_ = queues_completed_ = 0;
  connected_mask_ = 0;
  queue_connect_fault_ = CardFault::none;
  csts_pending_ = usage_pending_ = false;
  aborts_outstanding_ = 0;
  keep_alives_outstanding_ = 0;
  card_.status.count_attempt();
  card_.status.set_connecting();
  const auto path = paths_.current();
  if (!path) return fail(CardFault::no_path, "no path is listed");
  card_.status.set_path(format_path(*path));
  card_.round_trip.store({});
  bring_up_ = card_.make_bring_up();
  try {
    address_ = path->address();
    admin_ = card_.make_admin_queue(*address_, *this);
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

void Controller::send(const transport::Command& command, std::uint32_t tag) {
  if (tag == kBringUp) bring_up_sent_ = monotonic_now();
  // The queue cannot be full: it holds at most kMaxKeepAlives, Property Get, AER, Get Log Page, Identify and
  // kMaxAborts.
  [[maybe_unused]] const bool accepted = admin_->submit(command, tag);
}

void Controller::on_open() noexcept {
  if (const auto* const attached = admin_->attached()) bring_up_->adopt(*attached);
  send(bring_up_->command(), kBringUp);
}

void Controller::on_response(std::uint32_t tag, const transport::Response& response) noexcept {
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
  if (const auto sent = std::exchange(keep_alive_sent_, std::nullopt)) {
    record_round_trip(*sent);
    const bool queued = reactor_.now() - *sent >= card_.round_trip.load() + kQueuedKeepAlive;
    card_.link_clear_at = queued ? TimePoint{} : *sent;
    if (--keep_alives_outstanding_ != 0) keep_alive_sent_ = *sent + config_.keep_alive / 2;
  }
  if (status != nvme::kSuccess)
    fail(CardFault::refused, "Keep Alive failed: " + nvme::describe_status(status));
}

void Controller::on_bring_up(const transport::Response& response) {
  record_round_trip(bring_up_sent_);
  switch (bring_up_->on_response(response)) {
    case NextStep::send:
      send(bring_up_->command(), kBringUp);
      break;
    case NextStep::wait_and_send:
      step_timer_ = reactor_.call_after(kReadyPollInterval, [this] {
        step_timer_ = 0;
        send(bring_up_->command(), kBringUp);
        admin_->flush();
      });
      break;
    case NextStep::done:
      return open_queues();
    case NextStep::failed:
      return fail(bring_up_->failure(), bring_up_->reason());
  }
  // The controller starts its keep-alive timer at Connect.
  if (keep_alive_timer_ == 0)
    keep_alive_timer_ = reactor_.call_after(config_.keep_alive / 2, [this] { keep_alive_tick(); });
}

void Controller::record_round_trip(TimePoint sent) {
  const auto sample = std::chrono::ceil<std::chrono::microseconds>(monotonic_now() - sent);
  const auto shortest = card_.round_trip.load();
  if (shortest.count() == 0 || sample < shortest) card_.round_trip.store(sample);
}

void Controller::open_queues() {
  phase_ = Phase::queues;
  const ControllerInfo& info = bring_up_->info();
  queues_requested_ = info.queues;
  std::optional<transport::AttachedController> attached;
  if (admin_->attached() != nullptr) attached = *admin_->attached();
  for (std::size_t worker = 0; worker < queues_requested_; ++worker) {
    const QueueParams params{attempt_, static_cast<std::uint16_t>(worker + 1), info, *address_, attached};
    card_.post(worker,
               [card = card_.shared_from_this(), worker, params] { card->queues[worker]->open(params); });
  }
}

void Controller::on_queue_open(std::size_t worker, std::uint64_t attempt) {
  if (attempt != attempt_ || phase_ != Phase::queues) return;
  connected_mask_ |= std::uint64_t{1} << worker;
  on_queue_connect_done();
}

void Controller::on_queue_lost(std::size_t worker, std::uint64_t attempt, CardFault fault,
                               const std::string& reason) {
  if (attempt != attempt_) return;
  if (phase_ == Phase::queues && (fault == CardFault::refused || fault == CardFault::connection_limit)) {
    queue_connect_fault_ = fault == CardFault::refused ? CardFault::too_few_queues : fault;
    queue_connect_error_ = reason;
    on_queue_connect_done();
  } else if (phase_ == Phase::queues || phase_ == Phase::live) {
    fail(fault, "I/O queue " + std::to_string(worker + 1) + ": " + reason);
  }
}

void Controller::on_queue_connect_done() {
  if (++queues_completed_ < queues_requested_) return;
  if (connected_mask_ == 0) return fail(queue_connect_fault_, queue_connect_error_);
  go_live();
}

void Controller::go_live() {
  phase_ = Phase::live;
  live_since_ = reactor_.now();
  failback_timer_ = reactor_.call_after(config_.failback_interval, [this] { failback_tick(); });
  reactor_.cancel(std::exchange(attempt_timer_, 0));
  aer_due_ = admin_->attached() == nullptr;
  card_.health.on_connected();
  if (queue_connect_fault_ == CardFault::connection_limit)
    card_.recent_fault.record(queue_connect_fault_, live_since_);
  logged_fault_ = card_.recent_fault.at(live_since_);
  card_.capacity_bytes.store(bring_up_->info().capacity_bytes);
  card_.used_bytes.store(bring_up_->info().used_bytes);
  card_.eviction_age_ms.store(0);
  card_.max_value_bytes.store(bring_up_->info().max_value_bytes);
  card_.serving.store(connected_mask_);
  card_.live_attempt.store(attempt_);
  if (std::exchange(was_live_, true)) card_.counters.reconnects.add();
  const auto connected = static_cast<std::size_t>(std::popcount(connected_mask_));
  std::string detail;
  if (card_.health.is_open()) {
    detail = "out of service until a probe passes";
  } else if (connected < card_.workers.size()) {
    detail =
        std::to_string(connected) + " I/O queues for " + std::to_string(card_.workers.size()) + " workers";
  }
  card_.status.set_live(explain(queue_connect_fault_, detail));
}

// Each probe has until the next tick to succeed.
void Controller::failback_tick() {
  failback_timer_ = reactor_.call_after(config_.failback_interval, [this] { failback_tick(); });
  if (probe_ && paths_.on_probe(probe_->succeeded()))
    return reconnect(CardFault::failback, "an RDMA path works again");
  probe_.reset();
  if (const auto candidate = paths_.failback_candidate())
    probe_ = std::make_unique<PathProbe>(card_, *candidate);
}

void Controller::keep_alive_tick() {
  keep_alive_timer_ = 0;
  // While the answers wait behind data, the card still needs Keep Alives for its own timer.
  const bool behind_data =
      card_.health.slowness(reactor_.now()).congested && keep_alives_outstanding_ < kMaxKeepAlives;
  if (!behind_data && keep_alive_sent_ && reactor_.now() - *keep_alive_sent_ >= config_.keep_alive) {
    return fail(CardFault::hung,
                "Keep Alive timed out after " + std::to_string(config_.keep_alive.count()) + " ms");
  }
  keep_alive_timer_ = reactor_.call_after(config_.keep_alive / 2, [this] { keep_alive_tick(); });
  if (!keep_alive_sent_ || behind_data) {
    if (keep_alives_outstanding_++ == 0) keep_alive_sent_ = reactor_.now();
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
        .direction = transport::Direction::controller_to_host,
        .data = std::span(&vector, 1)},
       kUsage);
}

void Controller::on_usage(nvme::Status status) {
  usage_pending_ = false;
  if (status != nvme::kSuccess) return;
  card_.used_bytes.store(usage_.nuse);
  using Report = nvme::EvictionReport;
  const Report& eviction = usage_.eviction;
  if (eviction.signature == Report::kSignature && (eviction.flags & Report::kHasEvicted) != 0) {
    card_.since_eviction_ms.store(eviction.ms_since_eviction);
    card_.eviction_age_ms.store(std::max<std::uint64_t>(eviction.idle_ms, 1));
  }
  if (usage_.wear.signature == nvme::WearReport::kSignature) {
    card_.drive_written.store(usage_.wear.written_bytes);
    card_.drive_stored.store(usage_.wear.stored_bytes);
    card_.rated_dwpd_milli.store(usage_.wear.rated_dwpd_milli);
  }
  // Covers controllers that send no notice. A detached namespace reports size 0.
  if (usage_.nsze != bring_up_->info().capacity_bytes)
    reconnect(CardFault::namespaces_changed, "the namespace changed its size");
}

void Controller::on_async_event(const transport::Response& response) {
  if (response.cqe.status() != nvme::kSuccess) return;  // AER is not supported
  const nvme::AsyncEvent event = nvme::parse_async_event(response.cqe.dw0);
  log_event(Level::warning, "card_async_event",
            {{"serial", card_.serial}, {"type", event.type}, {"info", event.info}});
  if (event.namespace_changed()) {
    return reconnect(CardFault::namespaces_changed, "the controller's namespaces changed");
  }
  read_log_page(event.log_page);
}

// Reading the page unmasks further events of this type (Base 2.0, 5.2). The content is ignored.
void Controller::read_log_page(std::uint8_t page) {
  const iovec vector{log_page_.data(), log_page_.size()};
  send({.sqe = nvme::make_get_log_page(page, static_cast<std::uint32_t>(log_page_.size())),
        .direction = transport::Direction::controller_to_host,
        .data = std::span(&vector, 1)},
       kLogPage);
}

void Controller::abort(std::size_t worker, std::uint64_t attempt, std::uint16_t cid) {
  if (attempt != attempt_ || phase_ != Phase::live) return;
  if (aborts_outstanding_ >= std::min<std::uint32_t>(bring_up_->info().aborts, kMaxAborts)) return;
  ++aborts_outstanding_;
  send({.sqe = nvme::make_abort(static_cast<std::uint16_t>(worker + 1), cid)}, kAbort);
  admin_->flush();
}

void Controller::on_closed(transport::DisconnectReason cause, const std::string& reason) noexcept {
  release_admin_queue();
  if (phase_ != Phase::closing) fail(to_card_fault(cause), reason);
}

// Takes the card out of service, closes its queues and schedules an attempt on the next path.
void Controller::fail(CardFault fault, const std::string& reason) {
  if (phase_ == Phase::live && reactor_.now() - live_since_ >= kStableUptime) backoff_.reset();
  if (phase_ == Phase::live) {
    paths_.on_connection_lost(reactor_.now() - live_since_);
  } else {
    paths_.on_connect_failed();
  }
  if (!stopping_) {
    card_.status.set_fault(fault, explain(fault, reason));
    card_.recent_fault.record(fault, reactor_.now());
  }
  close_all(reason);
}

// Reconnects at once, for a cause that is not the selected path's fault.
void Controller::reconnect(CardFault fault, const std::string& reason) {
  skip_backoff_ = true;
  card_.status.set_fault(fault, reason);
  card_.recent_fault.record(fault, reactor_.now());
  close_all(reason);
}

void Controller::close_all(const std::string& reason) {
  phase_ = Phase::closing;
  card_.live_attempt.store(0);
  card_.serving.store(0);
  cancel_timers();
  keep_alive_sent_.reset();
  probe_.reset();
  if (admin_) admin_->close(reason);
  queues_closing_ = queues_requested_ + 1;
  for (std::size_t worker = 0; worker < queues_requested_; ++worker) {
    card_.post(worker, [card = card_.shared_from_this(), worker, attempt = attempt_, reason] {
      card->queues[worker]->close(reason, [card, attempt] {
        card->post(card->owner, [card, attempt] { card->controller->on_queue_closed(attempt); });
      });
    });
  }
  on_queue_closed(attempt_);
}

void Controller::on_queue_closed(std::uint64_t attempt) {
  if (attempt != attempt_ || --queues_closing_ > 0) return;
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
  std::chrono::milliseconds delay(0);
  // Fail over between paths quickly, and back off once all of them have been tried.
  if (!std::exchange(skip_backoff_, false))
    delay = paths_.exhausted() ? backoff_.next() : config_.backoff_first;
  step_timer_ = reactor_.call_after(delay, [this] {
    step_timer_ = 0;
    connect();
  });
}

void Controller::cancel_timers() {
  for (TimerId* const timer : {&attempt_timer_, &step_timer_, &keep_alive_timer_, &failback_timer_}) {
    reactor_.cancel(std::exchange(*timer, 0));
  }
}

// Destruction is deferred because the queue pair may be on the call stack.
void Controller::release_admin_queue() {
  reactor_.defer([retired = std::move(admin_)]() mutable { retired.reset(); });
  admin_.reset();
}

}  // namespace akv::card
