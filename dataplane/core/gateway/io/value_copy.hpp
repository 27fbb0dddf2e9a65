// The gateway's private copy of a value on its way to a card: a value that a GET reads from another server,
// or one that a PUT gives only to the memory tier.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <unordered_set>

#include "arena/budget.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/io/write_counters.hpp"

namespace akv::gateway {

// The values that wait to be copied, in all workers. Thread-safe.
class PendingCopies {
 public:
  // Copies may use only the first half of `heap`, which leaves the second half to the clients' requests.
  PendingCopies(arena::Budget& heap, const WriteCounters& write_counters)
      : heap_(heap), write_counters_(write_counters), bounce_pool_(heap) {}

  // `hash` is the value's placement_hash().
  [[nodiscard]] bool contains(std::uint64_t hash) const;
  // True if a quarter of the copies' capacity is in use.
  [[nodiscard]] bool is_filling() const;

  // Adds `change` to the number of clients' running requests, to which the copies yield.
  void count_request(Op op, int change) noexcept;
  [[nodiscard]] bool clients_read() const noexcept { return running_gets_ != 0; }
  [[nodiscard]] bool clients_write() const noexcept { return running_puts_ != 0; }

 private:
  friend class ValueCopy;

  const arena::Budget& heap_;
  const WriteCounters& write_counters_;
  BouncePool bounce_pool_;
  std::atomic<std::uint64_t> next_sequence_{0};
  std::atomic<int> running_gets_{0};
  std::atomic<int> running_puts_{0};
  mutable std::mutex mutex_;
  std::unordered_set<std::uint64_t> hashes_;
};

// A copy has the bytes, checksum and seal with which the other server stored the value, so an encrypted value
// is not encrypted again. Create the object before the read starts.
class ValueCopy {
 public:
  enum class State : std::uint8_t {
    shed,       // no bytes were captured, for lack of memory or because of the write rate limit
    duplicate,  // another copy of the value is pending
    captured,
    in_memory,  // the value waits in the memory tier
  };

  // `hash` is the key's placement_hash(), and `target` is the serial of the card that gets the copy.
  ValueCopy(PendingCopies& pending, const kv::EngineKey& key, std::uint64_t hash, std::string target);
  ~ValueCopy();
  ValueCopy(const ValueCopy&) = delete;
  ValueCopy& operator=(const ValueCopy&) = delete;

  // Copies the value out of the client's buffer, before it is decrypted. `first` is the envelope of fragment
  // 0.
  void capture(const Keyspace& keyspace, const kv::Envelope& first, std::span<const std::byte> value,
               std::optional<BootTime> accepted);
  // Like capture(), for a value of `bytes` that enters the memory tier, and therefore needs no heap yet.
  void leave_in_memory(const Keyspace& keyspace, std::uint32_t bytes);
  // Makes `value` of the memory tier the bytes to store. They are copied only when their command is sent.
  void set_source(std::shared_ptr<const memory::Value> value) noexcept;
  [[nodiscard]] const memory::Value* source() const noexcept { return source_.get(); }
  // See BouncePool::take().
  [[nodiscard]] BounceBuffer take_shared_buffer() const;
  // Copies the source, if any, to `sent`, which otherwise has the captured bytes. Returns false if those fail
  // their checksum, because the kernel took a page or the client wrote to its buffer during the GET.
  [[nodiscard]] bool read(std::span<std::byte> sent) const;
  // True if a DELETE of the key has run since this object was created.
  [[nodiscard]] bool is_deleted() const noexcept;

  [[nodiscard]] State state() const noexcept { return state_; }
  [[nodiscard]] bool is_pending() const noexcept {
    return state_ == State::captured || state_ == State::in_memory;
  }
  [[nodiscard]] const std::string& target() const noexcept { return target_; }
  // Grows in the order in which the reads were submitted, which is the order of the prompt.
  [[nodiscard]] std::uint64_t sequence() const noexcept { return sequence_; }
  // These methods require State::captured or a source. With a source, bytes() has a size but no memory.
  [[nodiscard]] std::optional<BootTime> accepted() const noexcept { return accepted_; }
  [[nodiscard]] const kv::Envelope& envelope() const noexcept { return envelope_; }
  [[nodiscard]] std::span<std::byte> bytes() const noexcept;

 private:
  // Adds the value to the pending copies, and returns `reserved`, unless `admit` returns false.
  [[nodiscard]] State reserve(State reserved, const std::function<bool()>& admit);
  void release();

  PendingCopies& pending_;
  std::uint64_t sequence_{pending_.next_sequence_++};
  std::uint64_t hash_;
  std::string target_;
  std::uint64_t deletion_hash_;
  std::optional<std::uint64_t> deletions_;  // the key's count of DELETE requests before the read
  State state_{State::shed};
  kv::Envelope envelope_;
  std::optional<BootTime> accepted_;
  std::shared_ptr<HeapBuffer> buffer_;
  std::shared_ptr<const memory::Value> source_;
};

}  // namespace akv::gateway
