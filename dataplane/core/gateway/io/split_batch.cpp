#include "gateway/io/split_batch.hpp"

#include <algorithm>
#include <utility>

#include "gateway/io/put_order.hpp"

namespace akv::gateway {
namespace {

// An encrypted PUT uses at most half of the heap budget. Exhausting the budget would be slow, because a
// waiting worker may take up to Limits::tick to notice free memory.
constexpr std::uint64_t kHeapDivisor = 2;

// Returns the bytes that the sub-batches may have in flight. Unless a limit for PUTs applies, each worker
// gets at least two sub-batches, so that the worker runs the second while the result of the first is being
// reported.
std::uint64_t window_of(const Batch& batch, const SplitLimits& limits, std::uint64_t largest_sub_batch) {
  std::uint64_t window = limits.workers * std::max(limits.window, 2 * largest_sub_batch);
  if (batch.op != Op::put) return window;
  if (limits.card_size != 0) window = std::min(window, put_window(limits.card_size));
  if (batch.keyspace->encrypted()) window = std::min(window, batch.keyspace->heap->limit() / kHeapDivisor);
  return window;
}

}  // namespace

bool SplitBatch::is_large(const Batch& batch) noexcept {
  return batch.bytes() > 2 * kSubBatchBytes;
}

bool SplitBatch::start(const std::shared_ptr<Batch>& batch, const SplitLimits& limits, Action submit) {
  if (limits.workers < 2) return false;
  const auto self = std::make_shared<SplitBatch>();
  std::vector<SubBatch>& sub_batches = self->sub_batches_;
  for (std::size_t i = 0; i < batch->entries.size(); ++i) {
    if (sub_batches.empty() || sub_batches.back().bytes >= kSubBatchBytes)
      sub_batches.push_back({.begin = i});
    sub_batches.back().end = i + 1;
    sub_batches.back().bytes += batch->entries[i].buffer.size();
  }
  const std::uint64_t largest = std::ranges::max_element(sub_batches, {}, &SubBatch::bytes)->bytes;
  self->window_ = window_of(*batch, limits, largest);
  if (self->window_ < 2 * largest) return false;
  self->batch_ = batch;
  self->submit_ = std::move(submit);
  self->workers_ = limits.workers;
  batch->split = self;
  self->submit_sub_batches();
  return true;
}

void SplitBatch::submit_sub_batches() {
  for (; next_ < sub_batches_.size() && window_used_ + sub_batches_[next_].bytes <= window_; ++next_) {
    const auto sub_batch = std::make_shared<Batch>();
    sub_batch->op = batch_->op;
    sub_batch->keyspace = batch_->keyspace;
    sub_batch->session_id = batch_->session_id;
    sub_batch->yields_to_reads = batch_->yields_to_reads;
    sub_batch->sharing_workers = workers_;
    for (std::size_t i = sub_batches_[next_].begin; i < sub_batches_[next_].end; ++i)
      sub_batch->entries.push_back(std::move(batch_->entries[i]));
    sub_batch->on_finished = [self = shared_from_this(), index = next_](const Batch& done) {
      self->sub_batch_finished(index, done);
    };
    sub_batch->on_released = [self = shared_from_this(), index = next_] { self->sub_batch_released(index); };
    sub_batches_[next_].running = sub_batch;
    window_used_ += sub_batches_[next_].bytes;
    submit_(sub_batch);
  }
}

// The oldest sub-batch is still running, so the batch never finishes inside this call.
void SplitBatch::cancel(Outcome reason, const Action& cancel_sub_batch) {
  for (; sub_batches_.size() > next_; sub_batches_.pop_back()) {
    for (std::size_t i = sub_batches_.back().begin; i < sub_batches_.back().end; ++i)
      batch_->entries[i].outcome = reason;
  }
  for (std::size_t index = oldest_; index < next_; ++index) {
    if (const auto sub_batch = std::exchange(sub_batches_[index].running, {}).lock())
      cancel_sub_batch(sub_batch);
  }
}

// Copies a sub-batch's results into the whole batch, then starts more sub-batches or reports completion. The
// entries cannot be moved, because unreleased commands may still use them on the executing worker's thread.
void SplitBatch::sub_batch_finished(std::size_t index, const Batch& done) {
  SubBatch& sub_batch = sub_batches_[index];
  for (std::size_t i = 0; i < done.entries.size(); ++i) {
    BatchEntry& entry = batch_->entries[sub_batch.begin + i];
    static_cast<Entry&>(entry) = static_cast<const Entry&>(done.entries[i]);
    entry.link = done.entries[i].link;
    entry.accepted = done.entries[i].accepted;
    entry.tag = done.entries[i].tag;
  }
  sub_batch.running.reset();
  sub_batch.finished = true;
  if (done.late) ++late_sub_batches_;
  for (; oldest_ < next_ && sub_batches_[oldest_].finished; ++oldest_)
    window_used_ -= sub_batches_[oldest_].bytes;
  if (oldest_ < sub_batches_.size()) return submit_sub_batches();
  batch_->late = late_sub_batches_ != 0;
  batch_->report_finished();
}

void SplitBatch::sub_batch_released(std::size_t index) {
  for (std::size_t i = sub_batches_[index].begin; i < sub_batches_[index].end; ++i)
    batch_->entries[i].late = false;
  if (--late_sub_batches_ == 0 && batch_->late) batch_->report_released();
}

}  // namespace akv::gateway
