#include "gateway/io/striped_batch.hpp"

#include <algorithm>
#include <utility>

#include "gateway/io/put_order.hpp"

namespace akv::gateway {
namespace {

// Workers that wait for room for their ciphertext notice it only at their next tick.
constexpr std::uint64_t kHeapDivisor = 2;

// Gives each worker a second stripe to continue with while it reports the first.
std::uint64_t window_of(const Batch& batch, const StripeLimits& limits, std::uint64_t largest_stripe) {
  std::uint64_t window = limits.workers * std::max(limits.window, 2 * largest_stripe);
  if (batch.op != Op::put) return window;
  if (limits.card_size != 0) window = std::min(window, put_window(limits.card_size));
  if (batch.keyspace->encrypted()) window = std::min(window, batch.keyspace->heap->limit() / kHeapDivisor);
  return window;
}

}  // namespace

bool StripedBatch::is_large(const Batch& batch) noexcept {
  return batch.bytes() > 2 * kStripeBytes;
}

bool StripedBatch::start(const std::shared_ptr<Batch>& batch, const StripeLimits& limits, Action submit) {
  if (limits.workers < 2) return false;
  const auto self = std::make_shared<StripedBatch>();
  std::vector<Stripe>& stripes = self->stripes_;
  for (std::size_t i = 0; i < batch->entries.size(); ++i) {
    if (stripes.empty() || stripes.back().bytes >= kStripeBytes) stripes.push_back({.begin = i});
    stripes.back().end = i + 1;
    stripes.back().bytes += batch->entries[i].buffer.size();
  }
  const std::uint64_t largest = std::ranges::max_element(stripes, {}, &Stripe::bytes)->bytes;
  self->window_ = window_of(*batch, limits, largest);
  if (self->window_ < 2 * largest) return false;
  self->batch_ = batch;
  self->submit_ = std::move(submit);
  self->workers_ = limits.workers;
  batch->striped = self;
  self->submit_stripes();
  return true;
}

void StripedBatch::submit_stripes() {
  for (; next_ < stripes_.size() && window_used_ + stripes_[next_].bytes <= window_; ++next_) {
    const auto stripe = std::make_shared<Batch>();
    stripe->op = batch_->op;
    stripe->keyspace = batch_->keyspace;
    stripe->session_id = batch_->session_id;
    stripe->stripe_workers = workers_;
    for (std::size_t i = stripes_[next_].begin; i < stripes_[next_].end; ++i)
      stripe->entries.push_back(std::move(batch_->entries[i]));
    stripe->on_finished = [self = shared_from_this(), index = next_](const Batch& done) {
      self->stripe_finished(index, done);
    };
    stripe->on_released = [self = shared_from_this(), index = next_] { self->stripe_released(index); };
    stripes_[next_].running = stripe;
    window_used_ += stripes_[next_].bytes;
    submit_(stripe);
  }
}

// The oldest stripe is still running, so the batch never finishes inside this call.
void StripedBatch::cancel(Outcome reason, const Action& cancel_stripe) {
  for (; stripes_.size() > next_; stripes_.pop_back()) {
    for (std::size_t i = stripes_.back().begin; i < stripes_.back().end; ++i)
      batch_->entries[i].outcome = reason;
  }
  for (std::size_t index = oldest_; index < next_; ++index) {
    if (const auto stripe = std::exchange(stripes_[index].running, {}).lock()) cancel_stripe(stripe);
  }
}

// Results are copied, because the commands of a late stripe still use its entries on the other thread.
void StripedBatch::stripe_finished(std::size_t index, const Batch& done) {
  Stripe& stripe = stripes_[index];
  for (std::size_t i = 0; i < done.entries.size(); ++i) {
    BatchEntry& entry = batch_->entries[stripe.begin + i];
    static_cast<Entry&>(entry) = static_cast<const Entry&>(done.entries[i]);
    entry.link = done.entries[i].link;
    entry.tag = done.entries[i].tag;
  }
  stripe.running.reset();
  stripe.finished = true;
  if (done.late) ++late_stripes_;
  for (; oldest_ < next_ && stripes_[oldest_].finished; ++oldest_)
    window_used_ -= stripes_[oldest_].bytes;
  if (oldest_ < stripes_.size()) return submit_stripes();
  batch_->late = late_stripes_ != 0;
  batch_->report_finished();
}

void StripedBatch::stripe_released(std::size_t index) {
  for (std::size_t i = stripes_[index].begin; i < stripes_[index].end; ++i)
    batch_->entries[i].late = false;
  if (--late_stripes_ == 0 && batch_->late) batch_->report_released();
}

}  // namespace akv::gateway
