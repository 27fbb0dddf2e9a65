// A thread-safe limit on bytes or objects, with RAII reservations.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <memory>
#include <mutex>
#include <utility>

namespace akv::arena {

// The size of an arena is a multiple of this many bytes, regardless of the page size.
inline constexpr std::uint32_t kGranuleBytes = 4096;

class Budget;

// An amount reserved from a Budget, and released on destruction. A reservation keeps its budget alive, and
// may be destroyed on any thread.
class Reservation {
 public:
  Reservation() noexcept = default;
  Reservation(Reservation&& other) noexcept
      : budget_(std::move(other.budget_)), bytes_(std::exchange(other.bytes_, 0)) {}
  Reservation& operator=(Reservation&& other) noexcept {
    std::swap(budget_, other.budget_);
    std::swap(bytes_, other.bytes_);
    return *this;
  }
  Reservation(const Reservation&) = delete;
  Reservation& operator=(const Reservation&) = delete;
  inline ~Reservation();

  [[nodiscard]] std::uint64_t bytes() const noexcept { return bytes_; }
  [[nodiscard]] explicit operator bool() const noexcept { return bytes_ != 0; }

 private:
  friend class Budget;
  Reservation(std::shared_ptr<Budget> budget, std::uint64_t bytes) noexcept
      : budget_(std::move(budget)), bytes_(bytes) {}

  std::shared_ptr<Budget> budget_;
  std::uint64_t bytes_{0};
};

// Amounts are named `bytes`, but may also count objects such as sessions. No call waits for free capacity.
class Budget : public std::enable_shared_from_this<Budget> {
 public:
  [[nodiscard]] static std::shared_ptr<Budget> make(std::uint64_t limit) {
    return std::shared_ptr<Budget>(new Budget(limit, nullptr));
  }
  // Returns one tenant's share of this budget. The tenant may reserve at most three quarters of the capacity
  // that other tenants are not using. Unlike a fixed quota, this lets a busy tenant use the capacity of idle
  // tenants.
  [[nodiscard]] std::shared_ptr<Budget> make_share() {
    return std::shared_ptr<Budget>(new Budget(limit_, shared_from_this()));
  }

  [[nodiscard]] std::uint64_t limit() const noexcept { return limit_; }
  [[nodiscard]] std::uint64_t used() const noexcept { return used_.load(std::memory_order_relaxed); }

  // Reserves exactly `bytes`, or returns an empty reservation.
  [[nodiscard]] Reservation reserve(std::uint64_t bytes) { return reserve_up_to(bytes, bytes); }

  // Reserves the largest available multiple of `unit` up to `requested`. The reservation may be empty.
  [[nodiscard]] Reservation reserve_up_to(std::uint64_t requested, std::uint64_t unit) {
    if (unit == 0) return {};
    const std::uint64_t granted = whole_ != nullptr ? take_share(requested, unit) : take(requested, unit);
    return granted != 0 ? Reservation(shared_from_this(), granted) : Reservation();
  }

 private:
  friend class Reservation;
  Budget(std::uint64_t limit, std::shared_ptr<Budget> whole) noexcept
      : limit_(limit), whole_(std::move(whole)) {}

  std::uint64_t take(std::uint64_t requested, std::uint64_t unit) noexcept {
    std::uint64_t before = used();
    while (true) {
      const std::uint64_t granted = std::min(requested, limit_ - before) / unit * unit;
      if (used_.compare_exchange_weak(before, before + granted, std::memory_order_relaxed)) return granted;
    }
  }
  std::uint64_t take_share(std::uint64_t requested, std::uint64_t unit) {
    const std::lock_guard lock(share_mutex_);
    const std::uint64_t free = limit_ - whole_->used();
    const std::uint64_t for_others = std::min(free, (free + used()) / 4);
    const std::uint64_t granted = whole_->take(std::min(requested, free - for_others), unit);
    used_.fetch_add(granted, std::memory_order_relaxed);
    return granted;
  }
  void release(std::uint64_t bytes) noexcept {
    used_.fetch_sub(bytes, std::memory_order_relaxed);
    if (whole_ != nullptr) whole_->used_.fetch_sub(bytes, std::memory_order_relaxed);
  }

  std::uint64_t limit_;
  std::shared_ptr<Budget> whole_;  // the parent budget if this is a tenant's share, otherwise null
  std::mutex share_mutex_;
  std::atomic<std::uint64_t> used_{0};
};

Reservation::~Reservation() {
  if (bytes_ != 0) budget_->release(bytes_);
}

}  // namespace akv::arena
