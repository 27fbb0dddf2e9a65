#include "memory/age_index.hpp"

namespace akv::memory {

void AgeIndex::add(const kv::CardKey& key, const Value& value) {
  if (is_limited()) keys_.emplace(value.accepted, key);
}

void AgeIndex::remove(const kv::CardKey& key, const std::shared_ptr<const Value>& value) {
  if (!is_limited()) return;
  keys_.erase({value->accepted, key});
  if (value.use_count() > 1) referenced_.push_back({value->accepted, value});
}

std::optional<std::chrono::nanoseconds> AgeIndex::oldest_age() const noexcept {
  if (keys_.empty()) return std::nullopt;
  return boot_now() - keys_.begin()->first;
}

std::optional<kv::CardKey> AgeIndex::next_expired() const noexcept {
  if (keys_.empty() || oldest_age() < lifetime_) return std::nullopt;
  return keys_.begin()->second;
}

std::vector<std::weak_ptr<const Value>> AgeIndex::take_expired_references() {
  const BootTime expired_until = boot_now() - lifetime_;
  std::vector<std::weak_ptr<const Value>> due;
  std::erase_if(referenced_, [&](const Referenced& each) {
    if (each.value.expired()) return true;
    const bool is_due = each.accepted <= expired_until;
    if (is_due) due.push_back(each.value);
    return is_due;
  });
  return due;
}

}  // namespace akv::memory
