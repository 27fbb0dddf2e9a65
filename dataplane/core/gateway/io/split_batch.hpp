// Spreads a large GET or PUT over the workers and their connections to the card.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <vector>

#include "gateway/io/batch.hpp"

namespace akv::gateway {

struct StripeLimits {
  std::uint32_t workers{0};    // those with a queue to the card
  std::uint64_t window{0};     // card_window() of each
  std::uint64_t card_size{0};  // bytes; 0 if unknown
};

// Runs a batch as stripes, which are ordinary batches of consecutive entries. They start in prompt order and
// only within a window behind the oldest unfinished one, so a slow worker cannot leave a long gap.
//
// Its outstanding stripes keep it alive. Used only on the batch's home worker.
class StripedBatch : public std::enable_shared_from_this<StripedBatch> {
 public:
  using Action = std::function<void(const std::shared_ptr<Batch>& stripe)>;

  // A stripe takes entries until it has this much, which makes its two hand-offs negligible.
  static constexpr std::uint64_t kStripeBytes = 1U << 20U;

  // Returns true for a batch of more than two stripes' worth of bytes.
  [[nodiscard]] static bool is_large(const Batch& batch) noexcept;
  // Passes the stripes to `submit`, now and as earlier ones finish. Returns false, and does nothing, if
  // `limits` do not allow two stripes at a time.
  [[nodiscard]] static bool start(const std::shared_ptr<Batch>& batch, const StripeLimits& limits,
                                  Action submit);

  // Fails the entries that have not started, and calls `cancel_stripe` for each running stripe.
  void cancel(Outcome reason, const Action& cancel_stripe);

 private:
  struct Stripe {
    std::size_t begin{0};  // of its entries
    std::size_t end{0};
    std::uint64_t bytes{0};
    std::weak_ptr<Batch> running{};
    bool finished{false};
  };

  void submit_stripes();
  void stripe_finished(std::size_t index, const Batch& done);
  void stripe_released(std::size_t index);

  std::shared_ptr<Batch> batch_;
  Action submit_;
  std::uint32_t workers_{0};
  std::uint64_t window_{0};
  std::vector<Stripe> stripes_;
  std::size_t oldest_{0};         // first stripe that has not finished
  std::size_t next_{0};           // first stripe that has not started
  std::uint64_t window_used_{0};  // by the stripes between these two
  std::size_t late_stripes_{0};
};

}  // namespace akv::gateway
