// Host-to-controller transfers, by R2T or RDMA read, and the memory budget that limits them.
//
// A transfer starts only when its buffer fits in the target-wide ReceiveBudget. Each connection may always
// run one transfer, so a stalled host cannot starve the others, unless its own host has kMaxHostBytes under
// way. In-capsule data cannot be delayed and is charged unconditionally.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "base/clock.hpp"
#include "nvme/kv.hpp"
#include "softcard/common/value.hpp"
#include "softcard/common/wait_list.hpp"

namespace akv::softcard {

// Thread-safe.
class ReceiveBudget {
 public:
  explicit ReceiveBudget(std::uint64_t limit) noexcept : limit_(limit) {}

  // Tries to reserve `bytes` for a connection that already holds `held`.
  [[nodiscard]] bool take(std::uint64_t bytes, std::uint64_t held) noexcept;
  void charge(std::uint64_t bytes) noexcept { used_ += bytes; }
  void release(std::uint64_t bytes);
  [[nodiscard]] std::uint64_t used() const noexcept { return used_; }

  // Wakes `waiter` once, at the next release(). Call it before take(), so that no release is missed.
  void wait(Waiter& waiter);
  void cancel(Waiter& waiter) noexcept;

 private:
  std::uint64_t limit_;
  std::atomic<std::uint64_t> used_{0};
  std::mutex mutex_;
  WaitList waiters_;
};

struct Transfer {
  std::uint16_t cid{0};
  nvme::KvCommand command{};
  SharedBytes bytes;          // allocated when the transfer starts
  std::uint32_t received{0};  // bytes; data comes in order (one R2T covers the value)
  bool digest_failed{false};
  std::optional<TimePoint> deadline;  // set when the R2T is sent
};

class TransferTable {
 public:
  static constexpr std::uint64_t kMaxHostBytes = std::uint64_t{256} << 20U;

  using Allocate = std::function<SharedBytes(std::size_t)>;

  // `host_bytes` is the size of the running transfers of all connections from the same host.
  TransferTable(ReceiveBudget& budget, std::atomic<std::uint64_t>& host_bytes,
                Allocate allocate = allocate_bytes) noexcept
      : budget_(budget), host_bytes_(host_bytes), allocate_(std::move(allocate)) {}
  TransferTable(const TransferTable&) = delete;
  TransferTable& operator=(const TransferTable&) = delete;
  ~TransferTable() { clear(); }

  // Returns the TTAG, or nullopt if the transfer was queued to wait for budget.
  [[nodiscard]] std::optional<std::uint16_t> start(std::uint16_t cid, const nvme::KvCommand& command);
  // Starts the oldest queued transfer if the budget allows, and returns its TTAG.
  [[nodiscard]] std::optional<std::uint16_t> start_waiting();
  [[nodiscard]] bool any_waiting() const noexcept { return !waiting_.empty(); }

  // Returns null for an unknown TTAG.
  [[nodiscard]] Transfer* find(std::uint16_t tag) noexcept;
  // Removes a completed transfer. Its bytes stay charged until release().
  [[nodiscard]] Transfer finish(std::uint16_t tag);
  void release(std::uint32_t bytes);
  // Removes a queued transfer. Returns false if none has this CID.
  [[nodiscard]] bool cancel_waiting(std::uint16_t cid);
  void clear();

  [[nodiscard]] bool contains_cid(std::uint16_t cid) const noexcept;
  [[nodiscard]] std::size_t size() const noexcept { return active_ + waiting_.size(); }
  [[nodiscard]] bool has_expired(TimePoint now) const noexcept;

 private:
  [[nodiscard]] bool reserve(std::uint32_t bytes) noexcept;
  [[nodiscard]] std::optional<std::uint16_t> try_start(Transfer transfer);

  ReceiveBudget& budget_;
  std::atomic<std::uint64_t>& host_bytes_;
  Allocate allocate_;
  std::vector<std::optional<Transfer>> slots_;  // indexed by TTAG
  std::vector<std::uint16_t> free_;
  std::deque<Transfer> waiting_;
  std::size_t active_{0};
  std::uint64_t held_{0};  // bytes charged to the budget
};

}  // namespace akv::softcard
