// Prevents a copy between cards from writing back a value that was deleted or replaced during the copy.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "kv/keys.hpp"

namespace akv::gateway {

// Lock-free counts of the writes to each key, which all workers share.
//
// Keys share a fixed number of counters. Data read from a card is current as long as the key's count
// equals the one observed before the read. A write lasts until the card releases the command, which after a
// timeout is long after the reply.
class WriteCounters {
 public:
  WriteCounters();

  // Returns the `key_hash` for the methods below, which is always even. It is a SipHash with a random key, so
  // that clients cannot craft collisions.
  [[nodiscard]] std::uint64_t hash(const kv::EngineKey& key) const noexcept;
  // Selects a second counter for the key, which only DELETE requests advance. The result is odd, whereas
  // hash() is even, so a PUT of another key is never mistaken for a deletion.
  [[nodiscard]] std::uint64_t deletion_hash(const kv::EngineKey& key) const noexcept { return ~hash(key); }

  // Returns the number of finished writes, or nullopt while a write is in progress.
  [[nodiscard]] std::optional<std::uint64_t> current(std::uint64_t key_hash) const noexcept {
    const std::uint64_t state = counters_[key_hash % kCounters].load(std::memory_order_acquire);
    if (state >= kOneWriter) return std::nullopt;
    return state;
  }
  void begin_write(std::uint64_t key_hash) noexcept {
    counters_[key_hash % kCounters].fetch_add(kOneWriter, std::memory_order_acq_rel);
  }
  void end_write(std::uint64_t key_hash) noexcept {
    counters_[key_hash % kCounters].fetch_sub(kOneWriter - 1, std::memory_order_acq_rel);
  }

 private:
  static constexpr std::size_t kCounters = std::size_t{1} << 20U;
  // The low 44 bits count the finished writes, enough for half a year at a million writes per second to one
  // key. The high bits count the writes in progress.
  static constexpr std::uint64_t kOneWriter = std::uint64_t{1} << 44U;

  std::array<unsigned char, 16> hash_key_{};
  std::vector<std::atomic<std::uint64_t>> counters_;
};

}  // namespace akv::gateway
