// Spreads a large GET or PUT over the workers and their connections to the card.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "gateway/io/batch.hpp"

namespace akv::gateway {

struct SplitLimits {
  std::uint32_t workers{0};    // number of workers that have a queue to the card
  std::uint64_t window{0};     // card_window() of each worker, in bytes
  std::uint64_t card_size{0};  // bytes; 0 if unknown
};

// Runs a batch as sub-batches, which are ordinary batches of consecutive entries. Sub-batches start in prompt
// order, and at most a window of bytes ahead of the oldest unfinished sub-batch, so the other workers cannot
// run far ahead of a slow worker.
//
// The outstanding sub-batches keep this object alive. Used only on the batch's home worker.
class SplitBatch : public std::enable_shared_from_this<SplitBatch> {
 public:
  using Action = std::function<void(const std::shared_ptr<Batch>& sub_batch)>;

  // Minimum size of every sub-batch but the last. At this size, the cost of passing a sub-batch to another
  // worker and back is negligible.
  static constexpr std::uint64_t kSubBatchBytes = 1U << 20U;

  // Returns true for a batch of more than two sub-batches' worth of bytes.
  [[nodiscard]] static bool is_large(const Batch& batch) noexcept;
  // Passes the sub-batches to `submit`, now and as earlier ones finish. Returns false, and does nothing, if
  // `limits` do not allow two sub-batches at a time.
  [[nodiscard]] static bool start(const std::shared_ptr<Batch>& batch, const SplitLimits& limits,
                                  Action submit);

  // Fails the entries that have not started, and calls `cancel_sub_batch` for each running sub-batch.
  void cancel(Outcome reason, const Action& cancel_sub_batch);

 private:
  struct SubBatch {
    std::size_t begin{0};  // [begin, end) is a range of the whole batch's entries
    std::size_t end{0};
    std::uint64_t bytes{0};
    std::weak_ptr<Batch> running{};
    bool finished{false};
  };

  void submit_sub_batches();
  void sub_batch_finished(std::size_t index, const Batch& done);
  void sub_batch_released(std::size_t index);

  std::shared_ptr<Batch> batch_;
  Action submit_;
  std::uint32_t workers_{0};
  std::uint64_t window_{0};
  std::vector<SubBatch> sub_batches_;
  std::size_t oldest_{0};         // first sub-batch that has not finished
  std::size_t next_{0};           // first sub-batch that has not started
  std::uint64_t window_used_{0};  // bytes of the sub-batches in [oldest_, next_)
  std::size_t late_sub_batches_{0};
};

}  // namespace akv::gateway
