// Resources that the connections from one address share, so that one host cannot exhaust the card.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <mutex>

#include "softcard/common/buffer_budget.hpp"
#include "softcard/common/wait_list.hpp"

namespace akv::softcard {

// A usage limit with hysteresis. The quota becomes exhausted when usage exceeds the limit, and stays
// exhausted until usage falls to half of the limit. Thread-safe, and lock-free while the quota is not
// exhausted.
class Quota {
 public:
  explicit Quota(std::uint64_t limit) noexcept : limit_(limit) {}

  void charge(std::uint64_t amount) noexcept {
    if ((used_ += amount) > limit_) exhausted_ = true;
  }
  void release(std::uint64_t amount) {
    auto before = used_.load();
    while (!used_.compare_exchange_weak(before, before - std::min(amount, before))) {
    }
    if (!exhausted_ || used_ > limit_ / 2) return;
    const std::lock_guard lock(mutex_);
    exhausted_ = false;
    waiters_.wake_all();
  }
  // Returns true if the quota is exhausted. In that case, `waiter` is woken when the quota is available
  // again.
  [[nodiscard]] bool wait(Waiter& waiter) {
    if (!exhausted_) return false;
    const std::lock_guard lock(mutex_);
    if (!exhausted_) return false;
    waiters_.add(waiter);
    return true;
  }
  void cancel(Waiter& waiter) noexcept {
    const std::lock_guard lock(mutex_);
    waiters_.remove(waiter);
  }
  [[nodiscard]] std::uint64_t used() const noexcept { return used_; }

 private:
  std::uint64_t limit_;
  std::atomic<std::uint64_t> used_{0};
  std::atomic<bool> exhausted_{false};
  std::mutex mutex_;
  WaitList waiters_;
};

// Only the main thread uses `is_local`, `handshakes` and `established`.
struct Peer {
  static constexpr std::uint64_t kMaxBytes = std::uint64_t{256} << 20U;
  static constexpr std::uint64_t kMaxBusyNanoseconds = 40'000'000;

  bool is_local{false};        // the address belongs to the card's network namespace
  std::size_t handshakes{0};   // connections that are not established yet
  std::size_t established{0};  // connections that count towards max_connections
  Quota memory{kMaxBytes};     // pending commands and unsent responses
  // Quotas on the time that the card's threads spend on this host. The target refills them at a fixed rate.
  Quota handshake_time{kMaxBusyNanoseconds};  // time spent on key exchanges that have not succeeded
  Quota list_time{kMaxBusyNanoseconds};
  PerBufferUse<std::uint64_t> buffer_bytes{};  // each guarded by its BufferBudget
};

}  // namespace akv::softcard
