// One value on its way into the memory tier.
#pragma once

#include <cstddef>
#include <memory>
#include <optional>
#include <span>

#include "gateway/io/batch.hpp"
#include "memory/tier.hpp"

namespace akv::gateway {

// capture() copies the bytes, and publish() adds the copy to the tier once the copy is known to be the key's
// value. Create the fill before the card is read or written: a replacement or deletion of the key from then
// on cancels the fill.
class MemoryFill {
 public:
  MemoryFill(memory::Tier& tier, const kv::CardKey& key) : tier_(tier), claim_(tier, key) {}

  // Copies the value that a GET has read, before it is decrypted. `first` is the envelope of fragment 0.
  void capture(const kv::Envelope& first, std::span<const std::byte> value, std::optional<BootTime> accepted);
  // Seals, checksums and copies the value of a PUT, whose age begins now.
  void capture(const Keyspace& keyspace, const Entry& entry);
  // False if the tier had no memory for the value.
  [[nodiscard]] bool is_captured() const noexcept { return value_ != nullptr; }

  // Adds the captured value, if any, to the tier.
  void publish(const kv::Link& link);
  [[nodiscard]] const memory::Tier::Claim& claim() const noexcept { return claim_; }

 private:
  memory::Tier& tier_;
  memory::Tier::Claim claim_;
  std::shared_ptr<memory::Value> value_;
};

}  // namespace akv::gateway
