// Limits the memory of values in transit. Connections on any thread receive memory in the order of their
// requests.
#pragma once

#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>

#include "softcard/common/wait_list.hpp"

namespace akv::softcard {

class BufferAccount;

// Each connection and each host may use only a share of the limit. A value that is larger than a share, or
// than the whole limit, is admitted when nothing else is charged to that share or limit. The budget must
// outlive its accounts and reservations.
class BufferBudget {
 public:
  // Overhead charged for each buffer, which covers the O_DIRECT alignment and the command's state.
  static constexpr std::uint64_t kOverheadBytes = std::uint64_t{8} << 10U;

  explicit BufferBudget(std::uint64_t limit) noexcept;

  // Returns the reserved bytes, without overhead.
  [[nodiscard]] std::uint64_t used() const;
  // Returns the number of connections that are waiting for memory.
  [[nodiscard]] std::size_t waiting() const;

 private:
  friend class BufferAccount;
  friend class Reservation;

  struct Holder {
    std::shared_ptr<std::uint64_t> host_bytes;
    Waiter* waiter{nullptr};
    std::uint64_t bytes{0};
    // Requested bytes; set while the holder is in queue_ or `granted` is true.
    std::optional<std::uint64_t> wanted{};
    bool granted{false};  // `wanted` has been charged, but reserve() has not collected it yet
  };

  // The caller of these methods must hold mutex_.
  void grant(const Holder* caller = nullptr);
  void refund(Holder& holder, std::uint64_t bytes) noexcept;

  std::uint64_t limit_;
  std::uint64_t connection_share_;
  std::uint64_t host_share_;
  mutable std::mutex mutex_;  // guards the members below, every Holder and their host_bytes
  std::uint64_t used_{0};
  std::uint64_t buffers_{0};
  std::list<Holder*> queue_;
};

// The memory reserved for one buffer. The destructor, which may run on any thread, releases the memory to the
// budget.
class Reservation {
 public:
  Reservation() = default;
  ~Reservation();
  Reservation(const Reservation&) = delete;
  Reservation& operator=(const Reservation&) = delete;

  // Reduces the reservation to `bytes`, and releases the excess to the budget.
  void shrink(std::uint64_t bytes);

 private:
  friend class BufferAccount;

  BufferBudget* budget_{nullptr};
  std::shared_ptr<BufferBudget::Holder> holder_;
  std::uint64_t bytes_{0};
};

using SharedReservation = std::shared_ptr<Reservation>;

// One connection's access to a budget. Reservations may outlive their account.
class BufferAccount {
 public:
  // `host_bytes` counts the bytes that the connection's host has reserved in `budget`. All accounts of that
  // host must share the counter.
  BufferAccount(BufferBudget& budget, std::shared_ptr<std::uint64_t> host_bytes, Waiter& waiter);
  ~BufferAccount() { cancel(); }
  BufferAccount(const BufferAccount&) = delete;
  BufferAccount& operator=(const BufferAccount&) = delete;

  // Reserves `bytes`, or returns null if the connection must wait. In that case the waiter is woken when the
  // memory has been granted, and must then repeat the same call or call cancel().
  [[nodiscard]] SharedReservation reserve(std::uint64_t bytes);
  // Withdraws a reserve() that returned null, and releases any memory that has since been granted for it.
  void cancel() noexcept;
  // Returns true if this connection holds memory that another connection is waiting for.
  [[nodiscard]] bool delays_others() const;

 private:
  BufferBudget& budget_;
  std::shared_ptr<BufferBudget::Holder> holder_;
};

// Holds a separate T for each purpose of buffers. Each purpose has its own budget. With a shared budget,
// writes to a slow drive would delay reads, and a capsule that waits for memory would block the transfer data
// that follows it in the socket.
template <typename T>
struct PerBufferUse {
  T reads;      // Retrieve and List, until the data is sent
  T transfers;  // Stores by R2T or RDMA read, until the value is written
  T capsules;   // Stores with in-capsule data
};

}  // namespace akv::softcard
