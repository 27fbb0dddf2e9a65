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

// A full tier keeps this fraction of its capacity free, so that a fill finds long runs of blocks.
constexpr std::uint64_t kSlackDivisor = 32;
// The reserve of ready pages absorbs a burst of fills, which can be ten times as fast as page faults. It
// starts at a fraction of the capacity, and grows with the fills up to the KV of a long prompt of a large
// model.
constexpr std::uint64_t kFirstReserveDivisor = 64;
constexpr std::uint64_t kMinReserveBytes = std::uint64_t{256} << 20U;
constexpr std::uint64_t kMaxReserveBytes = std::uint64_t{32} << 30U;
constexpr std::size_t kValuesPerCheck = 256;
constexpr std::size_t kBucketsPerCheck = 65536;
constexpr int kEvictionsPerStep = 256;
// A tier with a lifetime looks for expired values and freed blocks this often.
constexpr std::chrono::milliseconds kEraseInterval{100};
// A fill uses either a freed block or a new page, so erasing must be able to outpace the page faults.
constexpr int kErasuresPerStep = 8;
constexpr std::uint64_t kTypicalValueBytes = std::uint64_t{1} << 20U;
// With huge pages, this many threads are faster than a GPU's link.
constexpr std::size_t kMaxThreads = 16;

std::uint64_t excess(std::uint64_t amount, std::uint64_t limit) noexcept {
  return amount > limit ? amount - limit : 0;
}

EvictionPolicy::Time policy_time() noexcept {
  return std::chrono::steady_clock::now();
}

}  // namespace

Tier::Claim::Claim(Tier& tier, const kv::CardKey& key, EvictionPolicy::Time protected_until)
    : tier_(tier), protected_until_(protected_until) {
  const std::lock_guard lock(tier_.mutex_);
  position_ = tier_.claims_.emplace(key, this);
}

Tier::Claim::~Claim() {
  std::shared_ptr<const Value> evicted;
  const std::lock_guard lock(tier_.mutex_);
  const kv::CardKey key = position_->first;
  tier_.claims_.erase(position_);
  const auto found = tier_.values_.find(key);
  const bool is_evicted = found != tier_.values_.end() && found->second.handle == EvictionPolicy::kNone;
  if (is_evicted && !tier_.claims_.contains(key)) evicted = tier_.remove(key);
}

// An orphan is still useful here, because a card or the engine itself may have its parent.
Tier::Tier(std::atomic<std::uint64_t>& reclaimed_bytes, std::size_t threads, std::uint64_t host_bytes,
           std::chrono::milliseconds lifetime)
    : reclaimed_bytes_(reclaimed_bytes),
      pool_(std::min(threads, kMaxThreads), /*erases=*/lifetime.count() != 0),
      values_(host_bytes / kTypicalValueBytes),
      policy_(host_bytes / kTypicalValueBytes, kDefaultShareTimeout, EvictionPolicy::Orphans::keep),
      ages_(lifetime) {
  // Not even the smallest values cause a rehash, which would stall all workers.
  values_.max_load_factor(float{kTypicalValueBytes / kBlockBytes});
  thread_ = std::thread([this] { run(); });
}

Tier::~Tier() {
  stopping_ = true;
  wake();
  thread_.join();
}

void Tier::set_capacity(std::uint64_t bytes, std::optional<std::uint64_t> max_reserve) {
  max_reserve_ = max_reserve.value_or(bytes);
  capacity_ = bytes;
  must_check_pages_ = true;
  wake();
}

void Tier::expect_values() {
  ++demand_;
  wake();
}

std::shared_ptr<const Value> Tier::find(const kv::CardKey& key, Use use) {
  // An engine looks a prompt up before it stores it, which gives an idle tier time to prepare pages.
  if (demand_ == 0) expect_values();
  std::unique_lock lock(mutex_);
  const auto found = values_.find(key);
  if (found == values_.end() || ages_.has_expired(*found->second.value)) return nullptr;
  if (found->second.handle != EvictionPolicy::kNone) policy_.touch(found->second.handle, use, policy_time());
  std::shared_ptr<const Value> value = found->second.value;
  lock.unlock();
  if (!value->seems_reclaimed()) return value;
  drop_reclaimed(key, *value);
  return nullptr;
}

std::shared_ptr<Value> Tier::allocate(std::size_t bytes) {
  const std::size_t rounded = allocation_for(bytes);
  if (rounded == 0 || rounded > value_limit()) return nullptr;
  // A fill makes room only for itself. The tier's thread evicts for a lower capacity, which takes far longer.
  const std::uint64_t limit = std::max(value_limit(), used_bytes());
  const auto needs_room = [&] {
    return used_bytes() + rounded > limit || ready_bytes() + room_to_grow() < rounded;
  };
  while (needs_room()) {
    if (!evict()) return nullptr;
  }
  demand_ += rounded;
  last_fill_bytes_ = rounded;
  std::vector<PagePool::Piece> pieces = pool_.take(rounded);
  std::shared_ptr<Value> value;
  if (!pieces.empty()) value = std::make_shared<Value>(pool_, std::move(pieces));
  if (value != nullptr && value->is_reclaimed()) {
    value.reset();
    must_check_pages_ = true;
  }
  if (must_check_pages_ || wanted_growth() >= kHugePageBytes) wake();
  return value;
}

void Tier::insert(const Claim& claim, std::shared_ptr<const Value> value) {
  const kv::Envelope& envelope = value->envelope;
  const Lineage lineage{
      .namespace_id = envelope.namespace_id, .parent = envelope.link.parent, .flags = envelope.link.flags};
  std::shared_ptr<const Value> replaced;
  const std::lock_guard lock(mutex_);
  const kv::CardKey& key = claim.position_->first;
  if (!claim.is_valid_) return;
  if (const auto found = values_.find(key); found != values_.end()) {
    if (!ages_.is_limited() || found->second.value->accepted >= value->accepted) return;
    replaced = remove(key);
  }
  ages_.add(key, *value);
  const auto handle = policy_.insert({key, sizeof key}, lineage, value->allocated_bytes(), policy_time());
  values_.emplace(key, Stored{std::move(value), handle});
}

bool Tier::is_claimed(const kv::CardKey& key) {
  const std::lock_guard lock(mutex_);
  return claims_.contains(key);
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

void Tier::announce(const nvme::NamespaceState& state) {
  const std::lock_guard lock(mutex_);
  policy_.announce(state, policy_time());
}

std::shared_ptr<const Value> Tier::remove(const kv::CardKey& key) {
  const auto node = values_.extract(key);
  if (!node) return nullptr;
  if (node.mapped().handle != EvictionPolicy::kNone) policy_.erase(node.mapped().handle);
  ages_.remove(key, node.mapped().value);
  return node.mapped().value;
}

std::optional<std::chrono::nanoseconds> Tier::oldest_age() {
  const std::lock_guard lock(mutex_);
  return ages_.oldest_age();
}

std::uint64_t Tier::installed_bytes() noexcept {
  return static_cast<std::uint64_t>(::sysconf(_SC_PHYS_PAGES)) * page_size();
}

std::uint64_t Tier::value_limit() const noexcept {
  const std::uint64_t capacity = capacity_;
  return capacity - std::max(capacity / kSlackDivisor, capacity % kHugePageBytes);
}

std::uint64_t Tier::room_to_grow() const noexcept {
  return excess(capacity_, pool_.held_bytes()) / kHugePageBytes * kHugePageBytes;
}

// A value that is larger than the reserve could never enter the tier.
std::uint64_t Tier::reserve_limit() const noexcept {
  return std::max<std::uint64_t>(max_reserve_, 2 * last_fill_bytes_);
}

std::uint64_t Tier::wanted_growth() const noexcept {
  const std::uint64_t demand = demand_;
  if (demand == 0) return 0;
  const std::uint64_t wanted =
      std::clamp(std::max(capacity_ / kFirstReserveDivisor, demand), kMinReserveBytes, kMaxReserveBytes);
  return std::min(excess(std::min(wanted, reserve_limit()), ready_bytes()), room_to_grow());
}

// Returns false if there is no value to evict.
bool Tier::evict() {
  std::shared_ptr<const Value> evicted;
  const std::lock_guard lock(mutex_);
  if (policy_.size() == 0) return false;
  const kv::CardKey key = policy_.evict(policy_time()).bytes;
  values_.at(key).handle = EvictionPolicy::kNone;
  const auto [first, last] = claims_.equal_range(key);
  const auto protects = [](const auto& claim) { return claim.second->protected_until_ > policy_time(); };
  if (std::none_of(first, last, protects)) evicted = remove(key);
  return true;
}

void Tier::wake() {
  if (has_work_.exchange(true)) return;
  const std::lock_guard lock(wake_mutex_);
  woken_.notify_one();
}

void Tier::wait_for_work() {
  std::unique_lock lock(wake_mutex_);
  const auto has_work = [this] { return has_work_.load(); };
  if (ages_.is_limited()) {
    woken_.wait_for(lock, kEraseInterval, has_work);
  } else {
    woken_.wait(lock, has_work);
  }
}

// Reclaimed values go first, so that a lower capacity evicts as few intact values as possible.
void Tier::run() {
  become_helper_thread("akv-memory");
  while (true) {
    has_work_ = false;
    if (stopping_) return;
    bool found_reclaimed = false;
    if (must_check_pages_.exchange(false)) {
      found_reclaimed = drop_reclaimed_pages();
      found_reclaimed |= drop_reclaimed_values();
    }
    if (found_reclaimed) must_check_pages_ = true;
    bool is_busy = found_reclaimed || evict_excess();
    is_busy |= expire();
    for (int step = 0; step < kErasuresPerStep && pool_.erase(); ++step)
      is_busy = true;
    is_busy |= shrink();
    is_busy |= pool_.grow(wanted_growth());
    if (!is_busy) wait_for_work();
  }
}

// Consecutive buckets are a random sample of the values.
std::vector<kv::CardKey> Tier::next_sample() {
  std::vector<kv::CardKey> keys;
  const std::lock_guard lock(mutex_);
  const std::size_t buckets = std::min(kBucketsPerCheck, values_.bucket_count());
  for (std::size_t visited = 0; visited < buckets && keys.size() < kValuesPerCheck; ++visited) {
    if (++next_bucket_ >= values_.bucket_count()) next_bucket_ = 0;
    for (auto entry = values_.begin(next_bucket_); entry != values_.end(next_bucket_); ++entry)
      keys.push_back(entry->first);
  }
  return keys;
}

bool Tier::drop_reclaimed_values() {
  bool found_any = false;
  for (const kv::CardKey& key : next_sample()) {
    std::unique_lock lock(mutex_);
    const auto found = values_.find(key);
    if (found == values_.end()) continue;
    const std::shared_ptr<const Value> value = found->second.value;
    lock.unlock();
    if (!value->is_reclaimed()) continue;
    drop_reclaimed(key, *value);
    found_any = true;
  }
  return found_any;
}

// If the kernel took ready pages, the tier prepares none until it is used again, so that an idle gateway does
// not compete for a reserve that it does not need.
bool Tier::drop_reclaimed_pages() {
  if (!pool_.drop_reclaimed_run()) return false;
  demand_ = 0;
  while (pool_.drop_reclaimed_run()) {
  }
  return true;
}

bool Tier::evict_excess() {
  int evicted = 0;
  while (evicted < kEvictionsPerStep && used_bytes() > value_limit() && evict())
    ++evicted;
  return evicted != 0;
}

bool Tier::expire() {
  if (!ages_.is_limited()) return false;
  int expired = 0;
  for (; expired < kEvictionsPerStep; ++expired) {
    std::shared_ptr<const Value> removed;
    const std::lock_guard lock(mutex_);
    const std::optional<kv::CardKey> key = ages_.next_expired();
    if (!key) break;
    removed = remove(*key);
  }
  std::unique_lock lock(mutex_);
  const std::vector<std::weak_ptr<const Value>> referenced = ages_.take_expired_references();
  lock.unlock();
  for (const auto& reference : referenced) {
    if (const auto value = reference.lock()) value->erase();
  }
  return expired != 0;
}

// Keeps the slack while values are still to be evicted, so that the fills go on. The reserve may exceed its
// limit by a quarter, because the limit changes a little every second.
bool Tier::shrink() {
  const std::uint64_t capacity = capacity_;
  const std::uint64_t ready = ready_bytes();
  const std::uint64_t beyond_slack = excess(ready, capacity / kSlackDivisor);
  const std::uint64_t beyond_capacity = std::min(excess(pool_.held_bytes(), capacity), beyond_slack);
  const std::uint64_t beyond_reserve = excess(ready, reserve_limit() / 4 * 5);
  return pool_.shrink(std::max(beyond_capacity, beyond_reserve));
}

}  // namespace akv::memory
