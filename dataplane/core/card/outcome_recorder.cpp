#include "card/outcome_recorder.hpp"

#include <algorithm>

#include "card/card_queue.hpp"
#include "card/kv_command.hpp"
#include "card/nvme_card.hpp"
#include "nvme/status.hpp"

namespace akv::card {

OutcomeRecorder::OutcomeRecorder(NvmeCard& card, std::size_t worker, const LinkMonitor& link,
                                 LocalPath& local_path)
    : card_(card),
      card_queue_(*card.queues[worker]),
      counters_(card_queue_.counters),
      reactor_(*card.workers[worker]),
      link_(link),
      local_path_(local_path) {}

void OutcomeRecorder::on_answered(const Tracker& tracker, const transport::Response& response,
                                  const IoResult& result) noexcept {
  if (tracker.request == &link_) return;
  record_health(tracker, response, result);
  if (card_queue_.is_probe(tracker.request)) return;
  if (tracker.request->op == IoOp::retrieve) record_read(tracker, response, result);
  if (tracker.request->op == IoOp::store && result.status == IoStatus::ok)
    local_path_.count_write(tracker, response.path);
  count_completion(tracker, result);
  record_queueing(tracker);
}

// The timeout of LinkMonitor's ping or of an unsent command does not count as a strike.
std::optional<std::string> OutcomeRecorder::on_timeout(const Tracker& tracker) noexcept {
  const TimePoint now = reactor_.now();
  card_.recent_fault.record(CardFault::slow, now);
  if (tracker.request == &link_) return std::nullopt;
  counters_.timeouts.add();
  if (!tracker.sent) return std::nullopt;
  if (tracker.request->op == IoOp::exist)
    counters_.lookup_latency[latency_bucket(now - tracker.sent_at)].add();
  const bool struck_out = card_.health.on_timeout(kind_of(tracker.request->op));
  // If an I/O probe times out while the breaker is open, return a reason, so that the caller closes the
  // connection. Closing releases the probe's buffers, and the next probe cannot start until they are
  // released.
  const bool failed_readmission = card_queue_.is_probe(tracker.request) && card_.health.is_open();
  if (!struck_out && !failed_readmission) return std::nullopt;
  const std::uint32_t limit = card_.config->io_timeout_strikes;
  return (failed_readmission ? "a probe" : std::to_string(limit) + " consecutive commands") +
         " timed out after " + std::to_string(card_.config->io_timeout.count()) + " ms";
}

void OutcomeRecorder::record_health(const Tracker& tracker, const transport::Response& response,
                                    const IoResult& result) noexcept {
  const TimePoint now = reactor_.now();
  const IoOp op = tracker.request->op;
  if (result.status == IoStatus::source_lost) return card_.health.excuse_overdue(kind_of(op));
  if (result.status != IoStatus::error) {
    if (tracker.deadline - now < card_.config->io_timeout / 2)
      card_.recent_fault.record(CardFault::slow, now);
    if (op == IoOp::exist && now <= tracker.overdue_at) card_.health.on_lookup_progress({}, now);
    const bool used_drive = result.status == IoStatus::ok || result.status == IoStatus::no_space;
    return card_.health.on_success(used_drive ? kind_of(op) : CommandKind::lookup, now - tracker.sent_at,
                                   now <= tracker.overdue_at);
  }
  if (op == IoOp::retrieve && nvme::is_damaged_value(result.nvme_status)) return;  // see record_read()
  if (response.wrong_digest || nvme::status_code(result.nvme_status) == nvme::kTransientTransportError) {
    // A digest error does not count as an error of the card, because a client can cause one by writing to its
    // buffer during the transfer. Repeated digest errors trigger an I/O probe instead.
    card_.recent_fault.record(CardFault::wrong_digest, now);
    card_.health.on_suspect(now);
  } else {
    const CardFault fault =
        response.cqe.status() != nvme::kSuccess ? CardFault::command_errors : CardFault::wrong_length;
    card_.recent_fault.record(fault, now);
    // Errors of List and Delete do not count towards the circuit breaker, because a card is useful without
    // these commands.
    if (op != IoOp::list && op != IoOp::remove)
      card_.health.on_error(kind_of(op), fault, nvme::describe_status(result.nvme_status), now);
  }
  card_queue_.schedule_probe();
}

void OutcomeRecorder::record_read(const Tracker& tracker, const transport::Response& response,
                                  const IoResult& result) noexcept {
  if (response.path == transport::DataPath::transport_after_local_failure) counters_.local_errors.add();
  if (nvme::is_damaged_value(result.nvme_status)) return card_queue_.record_read(/*damaged=*/true);
  if (result.status != IoStatus::ok) return;
  card_.recent_value_size.record(result.value_size, reactor_.now());
  local_path_.count_read(tracker, response.path, result.value_size);
  if (!result.unchecked) card_queue_.record_read(/*damaged=*/false);
}

void OutcomeRecorder::count_completion(const Tracker& tracker, const IoResult& result) noexcept {
  const IoOp op = tracker.request->op;
  const bool ok = result.status == IoStatus::ok;
  if (result.status == IoStatus::error) counters_.errors.add();
  if (op == IoOp::retrieve) {
    const std::uint32_t bytes = std::min(result.value_size, tracker.bytes);
    counters_.retrieves.add();
    if (ok) counters_.hits.add();
    counters_.bytes_in.add(bytes);
    bytes_in_.add(bytes);
  } else if (op == IoOp::store && ok) {
    counters_.stores.add();
    counters_.bytes_out.add(tracker.bytes);
    bytes_out_.add(tracker.bytes);
  } else if (op == IoOp::exist) {
    counters_.lookup_latency[latency_bucket(reactor_.now() - tracker.sent_at)].add();
  }
}

void OutcomeRecorder::record_queueing(const Tracker& tracker) noexcept {
  if (tracker.bytes == 0) return;
  const auto wait = tracker.request->queued_for + link_.delay();
  counters_.queue_ns.add(static_cast<std::uint64_t>(wait.count()));
  if (wait >= link_.target())
    card_.health.on_queued(tracker.sent_at - tracker.request->queued_for, reactor_.now());
}

}  // namespace akv::card
