// Resources that the connections from one address share, so that one host cannot exhaust the card.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <utility>
#include <vector>

#include "base/reactor.hpp"

namespace akv::softcard {

// Exhausted from the moment its use exceeds the limit until half of the limit is free again.
class Quota {
 public:
  explicit Quota(std::uint64_t limit) noexcept : limit_(limit) {}

  void charge(std::uint64_t amount) noexcept {
    used_ += amount;
    exhausted_ |= used_ > limit_;
  }
  void release(std::uint64_t amount) {
    used_ -= std::min(amount, used_);
    if (!exhausted_ || used_ > limit_ / 2) return;
    exhausted_ = false;
    for (auto* const task : std::exchange(waiting_, {}))
      task->request();
  }
  // Returns true if the quota is exhausted, and then requests `resume` once it no longer is.
  [[nodiscard]] bool wait(DeferredTask& resume) {
    if (exhausted_ && std::ranges::find(waiting_, &resume) == waiting_.end()) waiting_.push_back(&resume);
    return exhausted_;
  }
  void cancel(DeferredTask& resume) noexcept { std::erase(waiting_, &resume); }
  [[nodiscard]] std::uint64_t used() const noexcept { return used_; }

 private:
  std::uint64_t limit_;
  std::uint64_t used_{0};
  bool exhausted_{false};
  std::vector<DeferredTask*> waiting_;
};

struct Peer {
  static constexpr std::uint64_t kMaxBytes = std::uint64_t{256} << 20U;
  static constexpr std::uint64_t kMaxBusyNanoseconds = 40'000'000;

  std::size_t handshakes{0};   // connections that are not established yet
  std::size_t established{0};  // connections that hold a slot
  Quota memory{kMaxBytes};     // pending commands and unsent responses
  // Time on the card's thread, which the target releases at a fixed rate.
  Quota handshake_time{kMaxBusyNanoseconds};  // of key exchanges that have not succeeded
  Quota list_time{kMaxBusyNanoseconds};
  std::uint64_t transfer_bytes{0};  // values being fetched
};

}  // namespace akv::softcard
