// Backpressure on the memory of values in transit. Connections on any thread take turns in order of arrival.
#pragma once

#include <cstdint>
#include <list>
#include <memory>
#include <mutex>
#include <optional>

#include "softcard/common/wait_list.hpp"

namespace akv::softcard {

class BufferAccount;

// A connection and a host each get only a share of the limit. A value that exceeds a share or the limit is
// admitted once it is alone there. The budget must outlive its accounts and reservations.
class BufferBudget {
 public:
  // Counted against the limit for each buffer: its alignment for O_DIRECT, and its command.
  static constexpr std::uint64_t kOverheadBytes = std::uint64_t{8} << 10U;

  explicit BufferBudget(std::uint64_t limit) noexcept;

  // Returns the reserved bytes, without overhead.
  [[nodiscard]] std::uint64_t used() const;
  // Returns the number of connections that wait.
  [[nodiscard]] std::size_t waiting() const;

 private:
  friend class BufferAccount;
  friend class Reservation;

  struct Holder {
    std::shared_ptr<std::uint64_t> host_bytes;
    Waiter* waiter{nullptr};
    std::uint64_t bytes{0};
    std::optional<std::uint64_t> wanted{};  // set while it is in queue_ or has `granted`
    bool granted{false};                    // `wanted` is charged, and waits to be taken
  };

  // These require mutex_.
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

// The memory of one buffer. Destruction, on any thread, returns it to the budget.
class Reservation {
 public:
  Reservation() = default;
  ~Reservation();
  Reservation(const Reservation&) = delete;
  Reservation& operator=(const Reservation&) = delete;

  // Returns what exceeds `bytes` to the budget.
  void shrink(std::uint64_t bytes);

 private:
  friend class BufferAccount;

  BufferBudget* budget_{nullptr};
  std::shared_ptr<BufferBudget::Holder> holder_;
  std::uint64_t bytes_{0};
};

using SharedReservation = std::shared_ptr<Reservation>;

// One connection's access to a budget. Its reservations may outlive it.
class BufferAccount {
 public:
  // The accounts of one host in this budget share `host_bytes`.
  BufferAccount(BufferBudget& budget, std::shared_ptr<std::uint64_t> host_bytes, Waiter& waiter);
  ~BufferAccount() { cancel(); }
  BufferAccount(const BufferAccount&) = delete;
  BufferAccount& operator=(const BufferAccount&) = delete;

  // Returns null if the connection must wait. Its waiter is woken when the memory has been set aside, and
  // must then repeat the same call or cancel().
  [[nodiscard]] SharedReservation reserve(std::uint64_t bytes);
  void cancel() noexcept;
  // Returns true if this connection holds memory that another one waits for.
  [[nodiscard]] bool delays_others() const;

 private:
  BufferBudget& budget_;
  std::shared_ptr<BufferBudget::Holder> holder_;
};

// One T for each use of buffers. Each use has a budget of its own, so that none waits for another: a slow
// drive's writes would hold up reads, and a capsule blocks the data of the transfers behind it in its socket.
template <typename T>
struct PerBufferUse {
  T reads;      // Retrieve and List, until the data is sent
  T transfers;  // Stores by R2T or RDMA read, until the value is written
  T capsules;   // Stores with in-capsule data
};

}  // namespace akv::softcard
