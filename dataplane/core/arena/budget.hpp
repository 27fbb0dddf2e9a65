// A thread-safe byte limit with RAII reservations.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <memory>
#include <utility>

namespace akv::arena {

inline constexpr std::uint32_t kPageBytes = 4096;

class Budget;

// Returns its bytes to the budget on destruction.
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

class Budget : public std::enable_shared_from_this<Budget> {
 public:
  [[nodiscard]] static std::shared_ptr<Budget> make(std::uint64_t limit) {
    return std::shared_ptr<Budget>(new Budget(limit));
  }

  [[nodiscard]] std::uint64_t limit() const noexcept { return limit_; }
  [[nodiscard]] std::uint64_t used() const noexcept { return used_.load(std::memory_order_relaxed); }

  // Reserves exactly `bytes`, or returns an empty reservation.
  [[nodiscard]] Reservation reserve(std::uint64_t bytes) { return reserve_up_to(bytes, bytes); }

  // Reserves the largest available multiple of `unit` up to `requested`, which may be nothing.
  [[nodiscard]] Reservation reserve_up_to(std::uint64_t requested, std::uint64_t unit) {
    if (unit == 0) return {};
    std::uint64_t used = used_.load(std::memory_order_relaxed);
    while (true) {
      const std::uint64_t granted = std::min(requested, limit_ - used) / unit * unit;
      if (granted == 0) return {};
      if (used_.compare_exchange_weak(used, used + granted, std::memory_order_relaxed)) {
        return Reservation(shared_from_this(), granted);
      }
    }
  }

 private:
  friend class Reservation;
  explicit Budget(std::uint64_t limit) noexcept : limit_(limit) {}
  void release(std::uint64_t bytes) noexcept { used_.fetch_sub(bytes, std::memory_order_relaxed); }

  std::uint64_t limit_;
  std::atomic<std::uint64_t> used_{0};
};

Reservation::~Reservation() {
  if (bytes_ != 0) budget_->release(bytes_);
}

}  // namespace akv::arena
