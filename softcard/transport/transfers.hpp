// Tracks a connection's commands that wait for a buffer, and its R2T or RDMA read transfers in progress.
#pragma once

#include <cstdint>
#include <list>
#include <optional>
#include <vector>

#include "base/clock.hpp"
#include "base/crc32c.hpp"
#include "nvme/kv.hpp"
#include "softcard/common/buffer_budget.hpp"
#include "softcard/common/value.hpp"

namespace akv::softcard {

struct LocalSource;

struct BufferedCommand {
  std::uint16_t cid{0};
  nvme::KvCommand command{};
  std::uint32_t buffer_bytes{0};
  SharedReservation reservation{};        // set when the command leaves its BufferQueue
  std::shared_ptr<LocalSource> source{};  // set for a local write, until its copy starts
};

// Commands wait for buffer memory in this queue instead of in the socket, so that they do not block the
// lookups that follow them.
class BufferQueue {
 public:
  explicit BufferQueue(BufferAccount& account) noexcept : account_(account) {}

  void push(const BufferedCommand& command) { waiting_.push_back(command); }
  // Dequeues the oldest command and reserves its buffer. Returns nullopt if the queue is empty, or if the
  // command must wait for memory. The account's Waiter is woken when that memory is available.
  [[nodiscard]] std::optional<BufferedCommand> pop();
  // Removes a waiting command. Returns false if no command has this CID. Call pop() afterwards, so that the
  // next command requests its buffer.
  [[nodiscard]] bool cancel(std::uint16_t cid);

  [[nodiscard]] bool contains_cid(std::uint16_t cid) const noexcept;
  [[nodiscard]] std::size_t size() const noexcept { return waiting_.size(); }

 private:
  BufferAccount& account_;
  std::list<BufferedCommand> waiting_;
};

struct Transfer : BufferedCommand {
  SharedBytes bytes;
  TimePoint deadline;
  std::uint32_t received{0};  // bytes; data comes in order (one R2T covers the value)
  bool digest_failed{false};
  std::optional<Crc32c> crc{};  // of the received bytes, if the transport computes it
};

class TransferTable {
 public:
  // Adds a transfer and returns its transfer tag (TTAG).
  [[nodiscard]] std::uint16_t start(Transfer transfer);
  // Returns null for an unknown TTAG.
  [[nodiscard]] Transfer* find(std::uint16_t tag) noexcept;
  // Removes a completed transfer.
  [[nodiscard]] Transfer finish(std::uint16_t tag);

  [[nodiscard]] bool contains_cid(std::uint16_t cid) const noexcept;
  [[nodiscard]] std::size_t size() const noexcept { return slots_.size() - free_.size(); }
  [[nodiscard]] bool has_expired(TimePoint now) const noexcept;

 private:
  std::vector<std::optional<Transfer>> slots_;  // indexed by TTAG
  std::vector<std::uint16_t> free_;
};

}  // namespace akv::softcard
