// One value on its way into the memory tier.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>

#include "gateway/io/batch.hpp"
#include "gateway/io/write_counters.hpp"
#include "memory/tier.hpp"

namespace akv::gateway {

// A fill first captures the bytes, and publishes them once they are known to be the key's value. Create it
// before the card is read or written: a replacement or deletion of the key from then on cancels the fill.
class MemoryFill {
 public:
  MemoryFill(memory::Tier& tier, const WriteCounters& write_counters, const Keyspace& keyspace,
             const kv::EngineKey& key);

  // Copies the value that a GET has read, before it is decrypted. `first` is the envelope of fragment 0.
  void capture(const kv::Envelope& first, std::span<const std::byte> value);
  // Seals, checksums and copies the value of a PUT.
  void capture(const Keyspace& keyspace, const Entry& entry);
  // False if the tier had no memory for the value.
  [[nodiscard]] bool is_captured() const noexcept { return value_ != nullptr; }

  // Adds the captured value, if any, to the tier. `own_replacements` is 1 if the fill's own PUT has counted
  // itself as a replacement of the key, and otherwise 0.
  void publish(const kv::Link& link, std::uint64_t own_replacements = 0);

 private:
  memory::Tier& tier_;
  const WriteCounters& write_counters_;
  kv::CardKey card_key_;
  std::uint64_t replacement_hash_;
  std::optional<std::uint64_t> replacements_;
  std::shared_ptr<memory::Value> value_;
};

}  // namespace akv::gateway
