// The memory tier's values in the order of their age.
#pragma once

#include <chrono>
#include <memory>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "base/boot_clock.hpp"
#include "kv/keys.hpp"
#include "memory/value.hpp"

namespace akv::memory {

// A value from a card can have any age, so the order of insertion would not do. Without a lifetime, the index
// stays empty and no value expires. Not thread-safe, except for is_limited().
class AgeIndex {
 public:
  explicit AgeIndex(std::chrono::milliseconds lifetime) noexcept : lifetime_(lifetime) {}

  [[nodiscard]] bool is_limited() const noexcept { return lifetime_.count() != 0; }
  [[nodiscard]] bool has_expired(const Value& value) const noexcept {
    return is_limited() && value.accepted + lifetime_ <= boot_now();
  }

  void add(const kv::CardKey& key, const Value& value);
  // `value` is the tier's own reference.
  void remove(const kv::CardKey& key, const std::shared_ptr<const Value>& value);

  [[nodiscard]] std::optional<std::chrono::nanoseconds> oldest_age() const noexcept;
  // Returns the key of the oldest value, if that has expired.
  [[nodiscard]] std::optional<kv::CardKey> next_expired() const noexcept;
  // Returns the removed values that have expired, and that something else still references. A write to a slow
  // card can hold its values for minutes.
  [[nodiscard]] std::vector<std::weak_ptr<const Value>> take_expired_references();

 private:
  struct Referenced {
    BootTime accepted;
    std::weak_ptr<const Value> value;
  };

  const std::chrono::milliseconds lifetime_;
  std::set<std::pair<BootTime, kv::CardKey>> keys_;
  std::vector<Referenced> referenced_;
};

}  // namespace akv::memory
