#include "memory/tier.hpp"

#include <unistd.h>

#include <algorithm>
#include <chrono>
#include <utility>

#include "base/helper_thread.hpp"
#include "base/huge_pages.hpp"
#include "base/page_size.hpp"

namespace akv::memory {
namespace {

// A full tier keeps this fraction of its capacity free, so that freed blocks can merge into long extents.
constexpr std::uint64_t kSlackDivisor = 32;
// The reserve of ready pages absorbs a burst of fills, which can be ten times as fast as page faults. It
// starts at a fraction of the capacity, and grows with the fills up to the KV of a long prompt of a large
// model.
constexpr std::uint64_t kFirstReserveDivisor = 64;
constexpr std::uint64_t kMinReserveBytes = std::uint64_t{256} << 20U;
constexpr std::uint64_t kMaxReserveBytes = std::uint64_t{32} << 30U;
// Keys are hashes, so consecutive keys are a random sample of the values.
constexpr int kValuesPerCheck = 256;
constexpr std::uint64_t kTypicalValueBytes = std::uint64_t{1} << 20U;

std::uint64_t expected_values() noexcept {
  return static_cast<std::uint64_t>(::sysconf(_SC_PHYS_PAGES)) * page_size() / kTypicalValueBytes;
}

EvictionPolicy::Time policy_time() noexcept {
  return std::chrono::steady_clock::now();
}

}  // namespace

Tier::Claim::Claim(Tier& tier, const kv::CardKey& key) : tier_(tier) {
  const std::lock_guard lock(tier_.mutex_);
  position_ = tier_.claims_.emplace(key, this);
}

Tier::Claim::~Claim() {
  const std::lock_guard lock(tier_.mutex_);
  tier_.claims_.erase(position_);
}

// An orphan is still useful here, because a card or the engine itself may have its parent.
Tier::Tier(std::atomic<std::uint64_t>& reclaimed_bytes)
    : reclaimed_bytes_(reclaimed_bytes),
      policy_(expected_values(), kDefaultShareTimeout, EvictionPolicy::Orphans::keep),
      thread_([this] { run(); }) {}

Tier::~Tier() {
  stopping_ = true;
  wake();
  thread_.join();
}

void Tier::set_capacity(std::uint64_t bytes) {
  capacity_ = bytes;
  must_check_pages_ = true;
  wake();
}

void Tier::expect_values() {
  ++demand_;
  wake();
}

std::shared_ptr<const Value> Tier::find(const kv::CardKey& key, Use use) {
  std::unique_lock lock(mutex_);
  const auto found = values_.find(key);
  if (found == values_.end()) return nullptr;
  policy_.touch(found->second.handle, use, policy_time());
  std::shared_ptr<const Value> value = found->second.value;
  lock.unlock();
  if (!value->seems_reclaimed()) return value;
  drop_reclaimed(key, *value);
  return nullptr;
}

std::shared_ptr<Value> Tier::allocate(std::size_t bytes) {
  const std::size_t rounded = (bytes + kBlockBytes - 1) / kBlockBytes * kBlockBytes;
  if (rounded == 0 || rounded > value_limit()) return nullptr;
  // The tier's thread handles a lower capacity, because evicting that much would delay the caller.
  if (used_bytes() > capacity_) return nullptr;
  while (used_bytes() + rounded > value_limit()) {
    if (!evict()) return nullptr;
  }
  demand_ += rounded;
  std::vector<Extent> extents = pool_.take(rounded);
  std::shared_ptr<Value> value;
  if (!extents.empty()) value = std::make_shared<Value>(pool_, std::move(extents));
  if (value != nullptr && value->is_reclaimed()) {
    value.reset();
    must_check_pages_ = true;
  }
  wake();
  return value;
}

void Tier::insert(const Claim& claim, std::shared_ptr<const Value> value) {
  const kv::Envelope& envelope = value->envelope;
  const Lineage lineage{
      .namespace_id = envelope.namespace_id, .parent = envelope.link.parent, .flags = envelope.link.flags};
  const std::lock_guard lock(mutex_);
  const kv::CardKey& key = claim.position_->first;
  if (!claim.is_valid_ || values_.contains(key)) return;
  const auto handle = policy_.insert({key, sizeof key}, lineage, value->allocated_bytes(), policy_time());
  values_.emplace(key, Stored{std::move(value), handle});
}

void Tier::invalidate(const kv::CardKey& key, const Claim* spared) {
  std::shared_ptr<const Value> removed;
  const std::lock_guard lock(mutex_);
  removed = remove(key);
  for (auto [next, end] = claims_.equal_range(key); next != end; ++next) {
    if (next->second != spared) next->second->is_valid_ = false;
  }
}

// The caller holds a reference to `value`, so the value is not destroyed under the lock.
void Tier::drop_reclaimed(const kv::CardKey& key, const Value& value) {
  const std::lock_guard lock(mutex_);
  const auto found = values_.find(key);
  if (found != values_.end() && found->second.value.get() == &value)
    reclaimed_bytes_ += remove(key)->envelope.total_length;
}

void Tier::set_live_tag(std::uint32_t namespace_id, std::uint8_t tag) {
  const std::lock_guard lock(mutex_);
  policy_.set_live_tag(namespace_id, tag, policy_time());
}

std::shared_ptr<const Value> Tier::remove(const kv::CardKey& key) {
  const auto node = values_.extract(key);
  if (!node) return nullptr;
  policy_.erase(node.mapped().handle);
  return node.mapped().value;
}

std::uint64_t Tier::value_limit() const noexcept {
  const std::uint64_t capacity = capacity_;
  return capacity - capacity / kSlackDivisor;
}

// Returns false if there is no value to evict.
bool Tier::evict() {
  std::shared_ptr<const Value> evicted;
  const std::lock_guard lock(mutex_);
  if (values_.empty()) return false;
  evicted = values_.extract(policy_.evict(policy_time()).bytes).mapped().value;
  return true;
}

void Tier::wake() {
  if (!has_work_.exchange(true)) has_work_.notify_one();
}

// Reclaimed values go first, so that a lower capacity evicts as few intact values as possible.
void Tier::run() {
  become_helper_thread("akv-memory");
  while (true) {
    has_work_ = false;
    if (stopping_) return;
    if (must_check_pages_.exchange(false)) {
      if (drop_reclaimed_values() || drop_reclaimed_pages()) must_check_pages_ = true;
    } else if (!resize()) {
      has_work_.wait(false);
    }
  }
}

bool Tier::drop_reclaimed_values() {
  bool found_any = false;
  for (int i = 0; i < kValuesPerCheck; ++i) {
    std::unique_lock lock(mutex_);
    const auto next = values_.upper_bound(last_checked_);
    if (next == values_.end()) {
      last_checked_ = {};
      break;
    }
    last_checked_ = next->first;
    const std::shared_ptr<const Value> value = next->second.value;
    lock.unlock();
    if (!value->is_reclaimed()) continue;
    drop_reclaimed(last_checked_, *value);
    found_any = true;
  }
  return found_any;
}

// Checks the ready pages that the next fill would get. If the kernel took them, the reserve starts small
// again, so that an idle gateway does not compete with the page cache for a reserve that it does not use.
bool Tier::drop_reclaimed_pages() {
  if (pool_.give_back(pool_.take(std::min(kHugePageBytes, ready_bytes())))) return false;
  demand_ = std::min<std::uint64_t>(demand_, 1);
  return true;
}

bool Tier::resize() {
  if (used_bytes() > value_limit() && evict()) return true;
  const std::uint64_t capacity = capacity_;
  const std::uint64_t ready = ready_bytes();
  const std::uint64_t held = used_bytes() + ready;
  if (held > capacity) return pool_.shrink();
  const std::uint64_t wanted = std::max(capacity / kFirstReserveDivisor, demand_.load());
  const std::uint64_t reserve = demand_ == 0 ? 0 : std::clamp(wanted, kMinReserveBytes, kMaxReserveBytes);
  return ready < reserve && held + kHugePageBytes <= capacity && pool_.grow();
}

}  // namespace akv::memory
