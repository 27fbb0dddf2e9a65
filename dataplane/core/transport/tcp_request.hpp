// State of outstanding NVMe/TCP commands, indexed by command ID.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "transport/iovec_list.hpp"
#include "transport/queue_pair.hpp"
#include "transport/tcp_sender.hpp"

namespace akv::transport {

struct PendingR2t {
  std::uint32_t end{0};  // R2TO + R2TL; the range starts where the previous R2T ends
  std::uint16_t ttag{0};
};

// FIFO of a command's outstanding R2Ts, bounded by MAXR2T (TCP 1.0, 3.6.2.10).
class R2tQueue {
 public:
  static constexpr std::uint32_t kCapacity = 4;

  [[nodiscard]] std::uint32_t count() const noexcept { return count_; }
  [[nodiscard]] const PendingR2t& front() const noexcept { return ring_[first_]; }
  // Requires count() < kCapacity.
  void push(const PendingR2t& r2t) noexcept { ring_[(first_ + count_++) % kCapacity] = r2t; }
  void pop() noexcept {
    first_ = (first_ + 1) % kCapacity;
    --count_;
  }
  void clear() noexcept { count_ = 0; }

 private:
  std::array<PendingR2t, kCapacity> ring_{};
  std::uint32_t first_{0};
  std::uint32_t count_{0};
};

// One outstanding command. NVMe/TCP transfers data in order, so byte counts are enough to track progress.
struct TcpRequest {
  bool active{false};
  std::uint16_t cid{0};
  std::uint32_t tag{0};
  Direction direction{Direction::none};
  IovecList data;
  bool in_capsule{false};
  bool capsule_sent{false};
  bool queued{false};               // `out` is in the send queue
  bool data_ended{false};           // received C2HData with LAST_PDU
  bool completion_deferred{false};  // the CQE arrived while `out` was queued
  bool wrong_digest{false};
  std::uint32_t received{0};
  std::uint32_t r2t_bytes{0};  // total requested by R2Ts
  std::uint32_t h2c_bytes{0};  // total queued in H2CData PDUs
  R2tQueue r2ts{};
  Response response{};
  OutgoingPdu out{};
};

// A CID is a 10-bit index plus a 6-bit generation, which detects stale completions after an index is reused.
// The pool holds at most 1,023 requests, so that the reserved CID FFFFh never occurs.
class TcpRequestPool {
 public:
  static constexpr std::uint32_t kMaxRequests = 1024;

  explicit TcpRequestPool(std::uint32_t capacity) : requests_(capacity) {
    for (std::uint32_t i = capacity; i > 0; --i) {
      free_.push_back(i - 1);
      requests_[i - 1].out.owner = i - 1;
    }
  }

  [[nodiscard]] std::size_t size() const noexcept { return requests_.size(); }
  [[nodiscard]] bool full() const noexcept { return free_.empty(); }
  [[nodiscard]] TcpRequest& operator[](std::uint32_t index) noexcept { return requests_[index]; }

  // Returns a reset request with a new CID. Requires !full().
  [[nodiscard]] TcpRequest& allocate() noexcept {
    TcpRequest& req = requests_[free_.back()];
    free_.pop_back();
    req.active = true;
    req.cid = static_cast<std::uint16_t>(((req.cid + kMaxRequests) & ~(kMaxRequests - 1)) | req.out.owner);
    req.direction = Direction::none;
    req.in_capsule = req.capsule_sent = req.queued = req.data_ended = req.completion_deferred =
        req.wrong_digest = false;
    req.received = req.r2t_bytes = req.h2c_bytes = 0;
    req.r2ts.clear();
    return req;
  }
  void release(TcpRequest& req) noexcept {
    req.active = false;
    req.data.clear();
    free_.push_back(req.out.owner);
  }
  // Returns null if no outstanding command has this CID.
  [[nodiscard]] TcpRequest* find(std::uint16_t cid) noexcept {
    const std::uint32_t index = cid & (kMaxRequests - 1);
    if (index >= requests_.size() || !requests_[index].active || requests_[index].cid != cid) return nullptr;
    return &requests_[index];
  }
  // Returns null if no outstanding command has this tag.
  [[nodiscard]] const TcpRequest* find_tag(std::uint32_t tag) const noexcept {
    const auto found = std::ranges::find_if(
        requests_, [tag](const TcpRequest& req) { return req.active && req.tag == tag; });
    return found == requests_.end() ? nullptr : &*found;
  }

 private:
  std::vector<TcpRequest> requests_;
  std::vector<std::uint32_t> free_;
};

}  // namespace akv::transport
