#include "card/dispatcher.hpp"

#include <system_error>

#include "base/events.hpp"
#include "card/card_queue.hpp"
#include "card/kv_command.hpp"
#include "card/nvme_card.hpp"

namespace akv::card {
namespace {

// dispatch() yields to the reactor after this many bytes of Store data. Preparing this much data in
// IoRequest::sending() takes about one R2T round trip.
constexpr std::uint64_t kPrepareBatchBytes = std::uint64_t{256} << 10U;

}  // namespace

Dispatcher::Dispatcher(NvmeCard& card, std::size_t worker, RequestTable& trackers,
                       const LocalPath& local_path, Reject reject)
    : card_(card),
      counters_(card.queues[worker]->counters),
      reactor_(*card.workers[worker]),
      trackers_(trackers),
      local_path_(local_path),
      reject_(std::move(reject)),
      dispatch_(reactor_, [this] { dispatch(); }) {}

void Dispatcher::start(transport::QueuePair& queue_pair, const ControllerInfo& info) noexcept {
  queue_pair_ = &queue_pair;
  info_ = &info;
  staging_ = Staging(queue_pair_->dma_domain(), queue_pair_->max_vectors(), card_.config->max_inflight_bytes);
}

void Dispatcher::stop() noexcept {
  queue_pair_ = nullptr;
  reactor_.cancel(std::exchange(dispatch_timer_, 0));
}

void Dispatcher::dispatch() noexcept {
  if (queue_pair_ == nullptr) return;
  std::uint64_t prepared = 0;
  while (trackers_.first_unsent() != kNoIndex && send_next(prepared)) {
    if (prepared >= kPrepareBatchBytes) {
      dispatch_later();
      break;
    }
  }
  if (queue_pair_ != nullptr) queue_pair_->flush();
}

// Yields to the reactor so that pending R2Ts are served before more commands are sent.
void Dispatcher::dispatch_later() noexcept {
  if (dispatch_timer_ != 0 || trackers_.first_unsent() == kNoIndex) return;
  dispatch_timer_ = reactor_.call_after(std::chrono::nanoseconds(0), [this] {
    dispatch_timer_ = 0;
    dispatch();
  });
}

// Sends one request and adds its store payload size to `prepared`. Returns false if dispatch must stop.
bool Dispatcher::send_next(std::uint64_t& prepared) noexcept {
  const std::uint32_t index = trackers_.first_unsent();
  Tracker& tracker = trackers_[index];
  const bool too_large = tracker.bytes > info_->max_value_bytes;
  if (too_large || tracker.request->withdrawn()) {
    reject_(index, too_large ? IoStatus::too_large : IoStatus::withdrawn);
    return true;
  }
  const std::uint64_t age_ms = age_ms_of(*tracker.request);
  if (age_ms != 0 && age_ms >= info_->age.served_ms) {
    reject_(index, IoStatus::expired);
    return true;
  }
  if (trackers_.sent() >= info_->queue_depth) return false;
  const std::uint64_t ahead = trackers_.bytes_on_wire();
  if (ahead > 0 && ahead + tracker.bytes > card_.config->max_inflight_bytes) return false;
  const bool store = tracker.request->op == IoOp::store;
  const bool uses_r2t =
      store && !local_path_.may_write(tracker) && queue_pair_->reads_data_later(tracker.bytes);
  if (store && !uses_r2t) tracker.request->sending();
  if (!stage(tracker) || !submit(index, age_ms)) {
    reject_(index, IoStatus::error);
    return true;
  }
  trackers_.mark_sent(reactor_.now());
  tracker.overdue_at =
      tracker.sent_at +
      card_.config->slow_threshold * (kind_of(tracker.request->op) == CommandKind::lookup ? 1 : 2) +
      std::chrono::microseconds(1'000'000 * trackers_.bytes_on_wire() / card_.config->min_transfer_rate);
  if (store) prepared += tracker.bytes;
  return !uses_r2t || flush_then_prepare(tracker);
}

bool Dispatcher::stage(Tracker& tracker) noexcept {
  try {
    tracker.staged = staging_.stage(*tracker.request);
  } catch (const std::system_error& error) {
    if (card_.recent_fault.at(reactor_.now()) != CardFault::local_error) {
      log_event(Level::error, "bounce_buffer_failed",
                {{"serial", card_.serial}, {"reason", error.what()}, {"fix", "raise the memlock limit"}});
    }
    card_.recent_fault.record(CardFault::local_error, reactor_.now());
    return false;
  }
  if (tracker.staged.bounced) counters_.bounce_copies.add();
  return true;
}

// Returns the age to tell the card, which is 0 for a new value and for any command but a Store.
std::uint64_t Dispatcher::age_ms_of(const IoRequest& request) const noexcept {
  if (card_.config->max_age.count() == 0 || request.op != IoOp::store || !request.accepted) return 0;
  return static_cast<std::uint64_t>(to_milliseconds(boot_now() - *request.accepted)) + 1;
}

bool Dispatcher::submit(std::uint32_t index, std::uint64_t age_ms) noexcept {
  transport::Command command = command_for(trackers_[index], info_->nsid, age_ms);
  local_path_.prepare(trackers_[index], command);
  return queue_pair_->submit(command, index);
}

// Sends a Store's capsule and then calls IoRequest::sending(), so that preparing the data overlaps the R2T
// round trip. The data is not read too early, because the R2T cannot be processed until the current reactor
// callback returns. Returns false if the connection closed during the flush.
bool Dispatcher::flush_then_prepare(const Tracker& tracker) noexcept {
  queue_pair_->flush();
  if (queue_pair_ == nullptr) return false;
  tracker.request->sending();
  return true;
}

}  // namespace akv::card
