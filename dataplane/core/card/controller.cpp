#include "card/controller.hpp"

#include <algorithm>
#include <bit>
#include <stdexcept>
#include <utility>

#include "base/events.hpp"
#include "card/card_status.hpp"
#include "card/io_queue.hpp"
#include "card/nvme_card.hpp"
#include "card/nvme_path.hpp"
#include "nvme/status.hpp"
#include "transport/tls_negotiation.hpp"

namespace akv::card {
namespace {

enum Tag : std::uint32_t {
  kBringUp,
  kKeepAlive,
  kAsyncEvent,
  kControllerStatus,
  kLogPage,
  kUsage,
  kAbort,
  kNotice
};

constexpr std::uint32_t kMaxAborts = 16;
constexpr std::uint32_t kMaxKeepAlives = 6;
static_assert(kMaxAborts + kMaxKeepAlives + 5 < kAdminDepth);
// A Keep Alive that takes this much longer than the shortest round trip counts as delayed by queueing.
constexpr std::chrono::milliseconds kQueuedKeepAlive{5};
// Backoff resets only after this much uptime, so a flapping card is retried less and less often.
constexpr std::chrono::seconds kStableUptime{10};

// Returns `reason`, with an explanation and the fix appended if the card is at its connection limit.
std::string explain(CardFault fault, const std::string& reason) {
  if (fault != CardFault::connection_limit) return reason;
  return reason +
         "; the card is at its connection limit, and each gateway needs thread_pool_size + 1 connections "
         "per path: raise the limit (akv-softcard serve --max-connections) or lower thread_pool_size";
}

Protection protection_of(const transport::QueuePair& admin, const Address& address) noexcept {
  if (admin.uses_tls()) return Protection::tls;
  return is_local_address(address.get()) ? Protection::same_host : Protection::none;
}

}  // namespace

Controller::Controller(NvmePath& path)
    : path_(path),
      card_(path.card),
      reactor_(*card_.workers[card_.owner]),
      config_(*card_.config),
      backoff_(config_.backoff_first, config_.backoff_cap, make_uniform()) {}

Controller::~Controller() = default;

void Controller::retry_now() {
  if (phase_ == Phase::waiting) {
    backoff_.reset();
    cancel_timers();
    connect();
  } else if (phase_ == Phase::closing) {
    skip_backoff_ = true;
  }
}

void Controller::stop(const std::string& reason) {
  stopping_ = true;
  if (phase_ != Phase::closing) close_all(reason);
}

void Controller::fail_if_live(CardFault fault, const std::string& reason) {
  if (phase_ == Phase::live) fail(fault, reason);
}

void Controller::connect() {
  ++attempt_;
  phase_ = Phase::admin;
  queues_requested_ = queues_completed_ = 0;
  connected_mask_ = 0;
  queue_connect_fault_ = CardFault::none;
  csts_pending_ = usage_pending_ = notice_pending_ = false;
  last_notice_ = {};  // The card may have restarted.
  aborts_outstanding_ = 0;
  keep_alives_outstanding_ = 0;
  path_.status.count_attempt();
  path_.status.set_connecting();
  path_.round_trip.store({});
  bring_up_ = std::make_unique<BringUp>(
      card_.identity, BringUpConfig{.keep_alive_ms = kato_ms(config_),
                                    .queue_depth = config_.queue_depth,
                                    .queues = static_cast<std::uint16_t>(card_.workers.size()),
                                    .max_age = config_.max_age});
  try {
    address_ = path_.address.address();
    admin_ = transport::make_admin_queue_pair(card_.queue_pair_factory(), reactor_,
                                              {.address = *address_,
                                               .connect_timeout = config_.connect_timeout,
                                               .depth = kAdminDepth,
                                               .header_digest = config_.header_digest,
                                               .data_digest = config_.data_digest,
                                               .authentication = path_.authentication()},
                                              *this);
  } catch (const std::invalid_argument& error) {
    return fail(CardFault::no_path, error.what());
  }
  admin_->start();
  // Arm attempt_timer_ after the queue pair has armed its connect timer, which has the same timeout and so
  // fires first. A TCP connect timeout is then reported as `unreachable` and not as `hung`.
  if (phase_ != Phase::admin) return;
  attempt_timer_ = reactor_.call_after(config_.connect_timeout, [this] {
    attempt_timer_ = 0;
    fail(CardFault::hung, "controller initialization timed out after " +
                              std::to_string(config_.connect_timeout.count()) + " ms");
  });
}

void Controller::send(const transport::Command& command, std::uint32_t tag) {
  if (tag == kBringUp) bring_up_sent_ = monotonic_now();
  // The admin queue cannot be full. It holds at most kMaxKeepAlives Keep Alives, kMaxAborts Aborts, and one
  // each of Property Get, Asynchronous Event Request, Get Log Page, Set Features and Identify.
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
    case kNotice:  // a card of an earlier release refuses each notice, which does no harm
      notice_pending_ = false;
      return send_notices();
  }
}

void Controller::on_keep_alive(nvme::Status status) {
  if (const auto sent = std::exchange(keep_alive_sent_, std::nullopt)) {
    record_round_trip(*sent);
    const bool queued = reactor_.now() - *sent >= path_.round_trip.load() + kQueuedKeepAlive;
    path_.link_clear_at = queued ? TimePoint{} : *sent;
    if (--keep_alives_outstanding_ != 0) keep_alive_sent_ = *sent + config_.keep_alive / 2;
    path_.heard_at = reactor_.now();
    card_.on_keep_alive_answered(path_, reactor_.now() - *sent);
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
  // Start sending Keep Alives during bring-up, because the card starts its keep-alive timer at Connect.
  if (keep_alive_timer_ == 0) schedule_keep_alive();
}

void Controller::record_round_trip(TimePoint sent) {
  const auto sample = std::chrono::ceil<std::chrono::microseconds>(monotonic_now() - sent);
  const auto shortest = path_.round_trip.load();
  if (shortest.count() == 0 || sample < shortest) path_.round_trip.store(sample);
}

void Controller::open_queues() {
  phase_ = Phase::queues;
  const ControllerInfo& info = bring_up_->info();
  queues_requested_ = info.queues;
  std::optional<transport::AttachedController> attached;
  if (admin_->attached() != nullptr) attached = *admin_->attached();
  for (std::size_t worker = 0; worker < queues_requested_; ++worker) {
    const QueueParams params{
        attempt_, static_cast<std::uint16_t>(worker + 1), info, *address_, admin_->uses_tls(), attached};
    path_.post(worker, [this, worker, params] { path_.queues[worker]->open(params); });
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
  reactor_.cancel(std::exchange(attempt_timer_, 0));
  aer_due_ = admin_->attached() == nullptr;
  if (queue_connect_fault_ == CardFault::connection_limit)
    card_.recent_fault.record(queue_connect_fault_, live_since_);
  card_.is_software.store(bring_up_->subsystem().model == nvme::kSoftwareCardModel);
  card_.lacks_locks.store(bring_up_->info().local_offer.value_or(nvme::LocalOffer{}).lacks_locks != 0);
  card_.capacity_bytes.store(bring_up_->info().capacity_bytes);
  card_.used_bytes.store(bring_up_->info().used_bytes);
  card_.max_value_bytes.store(bring_up_->info().max_value_bytes);
  card_.max_age_ms.store(bring_up_->info().age.limit_ms);
  card_.oldest_age_ms.store(bring_up_->info().age.oldest_ms);
  path_.probation_until.store(live_since_ + probation_.get());
  path_.protection.store(protection_of(*admin_, *address_));
  path_.live_attempt.store(attempt_);
  card_.on_path_changed();
  if (std::exchange(was_live_, true)) path_.reconnects.add();
  const auto connected = static_cast<std::size_t>(std::popcount(connected_mask_));
  std::string detail;
  if (card_.health.is_open()) {
    detail = "out of service until a probe passes";
  } else if (connected < card_.workers.size()) {
    detail =
        std::to_string(connected) + " I/O queues for " + std::to_string(card_.workers.size()) + " workers";
  }
  path_.status.set_live(explain(queue_connect_fault_, detail));
  send_notices();
}

void Controller::send_notices() {
  if (phase_ != Phase::live || notice_pending_ || !card_.is_software.load()) return;
  const auto notice = config_.notices->next(last_notice_);
  if (!notice) return;
  notice_pending_ = true;
  send({.sqe = nvme::make_set_namespace(*notice)}, kNotice);
  admin_->flush();
}

void Controller::check_link() {
  if (phase_ != Phase::live || keep_alive_sent_) return;
  send_keep_alive();
  admin_->flush();
}

void Controller::expect_answer_within(std::chrono::nanoseconds patience) {
  if (phase_ != Phase::live || !keep_alive_sent_ || silence_timer_ != 0) return;
  silence_timer_ = reactor_.call_after(patience, [this, patience, since = reactor_.now()] {
    silence_timer_ = 0;
    // Do not fail the path if this timer fired late. The worker was then stalled, and the answer may be
    // unread in the socket.
    const bool late = reactor_.now() - since > patience + patience / 4;
    if (late || path_.heard_at.load() >= since) return;
    fail(CardFault::unreachable, "silent for " + std::to_string(patience / std::chrono::milliseconds(1)) +
                                     " ms while another path of the card answers; check this path's link");
  });
}

void Controller::send_keep_alive() {
  if (keep_alives_outstanding_++ == 0) keep_alive_sent_ = reactor_.now();
  send({.sqe = nvme::make_keep_alive()}, kKeepAlive);
}

void Controller::schedule_keep_alive() {
  const TimePoint due = monotonic_now() + config_.keep_alive / 2;
  keep_alive_timer_ = reactor_.call_at(due, [this, due] { keep_alive_tick(due); });
}

void Controller::keep_alive_tick(TimePoint due) {
  keep_alive_timer_ = 0;
  // A late timer means that this process was paused. The card may have been paused too, or its answer may be
  // unread in the socket.
  const bool was_paused = reactor_.now() - due > config_.keep_alive / 4;
  // On a congested link, Keep Alive responses queue behind data. Keep sending Keep Alives instead of timing
  // out, so that the card's keep-alive timer does not expire.
  const bool behind_data =
      card_.health.slowness(reactor_.now()).congested && keep_alives_outstanding_ < kMaxKeepAlives;
  const bool is_overdue = keep_alive_sent_ && reactor_.now() - *keep_alive_sent_ >= config_.keep_alive;
  if (is_overdue && !behind_data && !was_paused) {
    return fail(CardFault::hung,
                "Keep Alive timed out after " + std::to_string(config_.keep_alive.count()) + " ms");
  }
  schedule_keep_alive();
  if (!keep_alive_sent_ || behind_data) send_keep_alive();
  poll_csts();
  poll_usage();
  if (phase_ == Phase::live) card_.log_fault_change();
  // Resubmit the Asynchronous Event Request here and not on its completion. Otherwise a card that completes
  // the request immediately would cause a busy loop.
  if (phase_ == Phase::live && std::exchange(aer_due_, false)) {
    send({.sqe = nvme::make_async_event_request()}, kAsyncEvent);
  }
  admin_->flush();
  send_notices();
}

// Reads the controller's status (CSTS) to detect a fatal error. Keep Alive is not enough, because a
// controller can complete it even after setting Controller Fatal Status (Base 2.0, 3.1.3.6).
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
  // Detect a namespace change even if the controller sends no notice. A detached namespace reports size 0.
  if (usage_.nsze != bring_up_->info().capacity_bytes)
    return reconnect(CardFault::namespaces_changed, "the namespace changed its size");
  // Use only the first live path's report. Reports from several paths could arrive out of order, and make a
  // counter decrease.
  if (card_.first_live_path() != &path_) return;
  card_.used_bytes.store(usage_.nuse);
  card_.is_full.store(usage_.eviction.is_full());
  if (usage_.age.has_limit()) card_.oldest_age_ms.store(usage_.age.oldest_ms);
  if (bring_up_->info().local_offer) card_.lacks_locks.store(usage_.offer.lacks_locks != 0);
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
    card_.drive_bytes.store(usage_.wear.drive_bytes);
  }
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

// Takes the path out of service, closes its queues and schedules another attempt.
void Controller::fail(CardFault fault, const std::string& reason) {
  if (phase_ == Phase::live) {
    if (reactor_.now() - live_since_ >= kStableUptime) backoff_.reset();
    probation_.on_lost(reactor_.now() - path_.probation_until.load());
  }
  record_fault(fault, explain(fault, reason));
  close_all(reason);
}

// Reconnects without backoff or probation, for a cause that is not a failure of the path.
void Controller::reconnect(CardFault fault, const std::string& reason) {
  skip_backoff_ = true;
  record_fault(fault, reason);
  close_all(reason);
}

// Records the fault for the path, and also for the card if no other path is live.
void Controller::record_fault(CardFault fault, const std::string& reason) {
  path_.live_attempt.store(0);
  path_.status.set_fault(fault, reason);
  if (card_.first_live_path() == nullptr) card_.recent_fault.record(fault, reactor_.now());
}

void Controller::close_all(const std::string& reason) {
  phase_ = Phase::closing;
  path_.live_attempt.store(0);
  card_.on_path_changed();
  cancel_timers();
  keep_alive_sent_.reset();
  if (admin_) admin_->close(reason);
  queues_closing_ = queues_requested_ + 1;
  for (std::size_t worker = 0; worker < queues_requested_; ++worker) {
    path_.post(worker, [this, worker, attempt = attempt_, reason] {
      path_.queues[worker]->close(reason, [this, attempt, card = card_.shared_from_this()] {
        path_.post(card_.owner, [this, attempt] { on_queue_closed(attempt); });
      });
    });
  }
  on_queue_closed(attempt_);
}

void Controller::on_queue_closed(std::uint64_t attempt) {
  if (attempt != attempt_ || --queues_closing_ > 0) return;
  if (stopping_) {
    phase_ = Phase::stopped;
    path_.status.set_stopped();
    return card_.on_path_stopped(path_);
  }
  schedule_reconnect();
}

void Controller::schedule_reconnect() {
  phase_ = Phase::waiting;
  const auto delay = std::exchange(skip_backoff_, false) ? std::chrono::milliseconds(0) : backoff_.next();
  step_timer_ = reactor_.call_after(delay, [this] {
    step_timer_ = 0;
    connect();
  });
}

void Controller::cancel_timers() {
  for (TimerId* const timer : {&attempt_timer_, &step_timer_, &keep_alive_timer_, &silence_timer_}) {
    reactor_.cancel(std::exchange(*timer, 0));
  }
}

// Destruction is deferred because the queue pair may be on the call stack.
void Controller::release_admin_queue() {
  reactor_.defer([retired = std::move(admin_)]() mutable { retired.reset(); });
  admin_.reset();
}

}  // namespace akv::card
