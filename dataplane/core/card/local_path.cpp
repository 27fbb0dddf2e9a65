#include "card/local_path.hpp"

#include "card/nvme_card.hpp"
#include "nvme/kv.hpp"

namespace akv::card {

using nvme::LocalReads;

std::shared_ptr<transport::QueuePair> LocalPath::open(Reactor& reactor, const ControllerInfo& info,
                                                      transport::QueuePairListener& listener,
                                                      const transport::TransportFactory& make_transport) {
  offer_ = info.local_offer;
  if (!offer_ || offer_->local != LocalReads::on || card_.config->fence < 0) return make_transport(listener);
  local_ =
      std::make_shared<transport::LocalQueuePair>(reactor, card_.config->fence, listener, make_transport);
  return local_;
}

void LocalPath::on_connected(std::uint16_t cntlid, std::uint16_t qid) {
  if (!local_) {
    state_ = State{offer_ && offer_->local != LocalReads::on ? offer_->local : LocalReads::unsupported};
    return;
  }
  state_ = State{LocalReads::pending};
  local_->request_drives(*offer_, cntlid, qid, [this](LocalReads outcome) { state_ = State{outcome}; });
}

void LocalPath::on_closed() noexcept {
  local_.reset();
  state_ = State{};
}

bool LocalPath::is_unchecked(const IoRequest& request) const noexcept {
  return offer_ && request.op == IoOp::retrieve && request.caller_verifies;
}

bool LocalPath::may_write(const Tracker& tracker) const noexcept {
  const IoRequest& request = *tracker.request;
  return local_ && local_->can_write() && request.fenced && request.shared &&
         tracker.bytes >= nvme::kMinLentBytes;
}

// Local reads are suspended while reads of a closed connection are outstanding. The drive may be hung, and
// further reads would only tie up more buffers.
void LocalPath::prepare(const Tracker& tracker, transport::Command& command) const noexcept {
  if (const auto crc = may_write(tracker) ? tracker.request->shared_crc() : std::nullopt)
    command.shared = {*tracker.request->shared, *crc};
  if (!is_unchecked(*tracker.request)) return;
  nvme::add_kv_options(command.sqe, nvme::kRetrieveUnchecked);
  command.local = tracker.request->fenced && !tracker.staged.bounced && card_.detached_reads == 0;
}

void LocalPath::count_read(const Tracker& tracker, transport::DataPath path,
                           std::uint32_t value_size) noexcept {
  const bool is_whole_block = is_unchecked(*tracker.request) && value_size <= tracker.bytes;
  if (state() != LocalReads::on || !is_whole_block) return;
  if (path == transport::DataPath::local) {
    counters_.local_gets.add();
    counters_.local_bytes.add(value_size);
  } else if (value_size < nvme::kMinLentBytes) {
    counters_.skipped_small.add();
  } else if (tracker.request->fenced && !transport::is_aligned_for_drives(tracker.request->data)) {
    counters_.skipped_unaligned.add();
  } else if (path == transport::DataPath::transport) {
    counters_.skipped_other.add();
  }
}

void LocalPath::count_write(const Tracker& tracker, transport::DataPath path) noexcept {
  if (path != transport::DataPath::local) return;
  counters_.local_puts.add();
  counters_.local_written.add(tracker.bytes);
}

void LocalPath::release(std::uint32_t tag, IoRequest& request) {
  if (!is_in_use(tag)) return request.released();
  const bool is_read = request.op == IoOp::retrieve;
  if (is_read) ++card_.detached_reads;
  request.detached();
  local_->after_use(tag, [card = card_.shared_from_this(), &request, is_read] {
    if (is_read) --card->detached_reads;
    request.released();
  });
}

}  // namespace akv::card
