#include "eviction/eviction_policy.hpp"

#include <algorithm>
#include <bit>
#include <random>
#include <utility>

#include "base/bytes.hpp"

namespace akv {
namespace {

// An orphan, a value whose parent is not on the card, is evicted first. The parent may be in transit, so the
// orphan has a grace period: until new values amounting to 1/16 of the card's contents have been stored.
constexpr std::uint64_t kOrphanGraceDivisor = 16;
// Additional grace period for an orphaned fragment, in bytes stored. The parent of a block is fragment 0 of
// the previous block, which the gateway stores after that block's other fragments. The parent can therefore
// be late by as many bytes as the gateway keeps in flight.
constexpr std::uint64_t kFragmentGraceBytes = std::uint64_t{34} << 20U;
// A full card must lose 1/kRoomDivisor of the stored bytes to count as having room, which ignores a few
// deletions.
constexpr std::uint64_t kRoomDivisor = 20;
constexpr int kMaxWalkDepth = 1 << 16;
// Estimated size of a std::set node, including malloc overhead.
constexpr std::uint64_t kQueueEntryBytes = 64;

std::uint64_t short_key(const nvme::KvKey& key) noexcept {
  return load_le<std::uint64_t>(key.bytes.data()) & ((std::uint64_t{1} << (8 * sizeof(ShortKey))) - 1);
}

std::uint64_t mix(std::uint64_t word) noexcept {
  word = (word ^ (word >> 32U)) * 0x9E3779B97F4A7C15U;
  return word ^ (word >> 32U);
}

// The seed is random, so that no host can deliberately choose keys that fall into the same bucket.
std::uint64_t hash_seed() noexcept {
  static const std::uint64_t seed = std::uint64_t{std::random_device{}()} << 32U | std::random_device{}();
  return seed;
}

}  // namespace

EvictionPolicy::EvictionPolicy(std::uint64_t expected_keys, std::chrono::seconds share_timeout,
                               Orphans orphans)
    : share_timeout_(share_timeout), orphans_(orphans), buckets_(std::bit_ceil(expected_keys), kNone) {}

EvictionPolicy::Handle EvictionPolicy::insert(const nvme::KvKey& key, const Lineage& lineage,
                                              std::uint32_t bytes, Time now) noexcept {
  age_meter_.advance(position(clock_, tie_break_), now);
  const std::uint32_t namespace_id = shares_.has_room_for(lineage.namespace_id) ? lineage.namespace_id : 0;
  Account& account = shares_.edit(namespace_id);
  account.record_use(lineage.generation_tag(), now);
  account.generations[lineage.generation_tag()].bytes += bytes;
  account.bytes += bytes;
  bytes_ += bytes;
  if (full_bytes_ != 0) full_bytes_ = std::max(full_bytes_, bytes_);
  ++size_;

  Handle handle = find(key, namespace_id);
  if (handle != kNone && nodes_[handle].placeholder) {
    dequeue(handle);
  } else {
    handle = allocate(key, namespace_id, /*hashed=*/handle == kNone);
  }
  Node& node = nodes_[handle];
  node.key = key;
  node.placeholder = false;
  node.bytes = bytes;
  node.generation_tag = lineage.generation_tag();
  node.trailing = lineage.trailing();
  node.later_fragment = lineage.later_segment != 0;
  // Advance the clock before and after the stamp, so that an insertion never ties with another use.
  clock_ += bytes;
  stamp(node);
  ++clock_;
  enqueue(handle);
  if (lineage.parent != ShortKey{}) link(handle, lineage);
  if (!node.later_fragment) end_fragment_grace(handle);
  shares_.settle(namespace_id);
  return handle;
}

// Walks all hash chains together, advancing each chain by one node per pass.
void EvictionPolicy::prefetch(std::span<const nvme::KvKey> keys) {
  std::vector<const Handle*> links;
  links.reserve(keys.size());
  for (const auto& key : keys)
    links.push_back(&bucket(key));
  while (!links.empty()) {
    for (const Handle* const link : links)
      __builtin_prefetch(link);
    std::erase_if(links, [](const Handle* link) { return *link == kNone; });
    for (const Handle*& link : links) {
      __builtin_prefetch(&nodes_[*link]);
      link = &nodes_[*link].next;
    }
  }
}

void EvictionPolicy::touch(Handle handle, Use use, Time now) noexcept {
  Node& node = nodes_[handle];
  shares_.edit(node.namespace_id).record_use(node.generation_tag, now);
  // A lookup does not count as a use of a trailing value. An engine looks up all sliding-window blocks and
  // recurrent states of a dialog, but needs only the values that it then reads.
  if (node.trailing && use == Use::lookup) return;
  age_meter_.advance(position(clock_, tie_break_), now);
  dequeue(handle);
  stamp(node);
  enqueue(handle);
  // If the value is an orphan (its parent is absent), a read shows that the engine has the prefix from
  // elsewhere. Restart the grace period before the orphan's eviction. A lookup is no such evidence, because
  // lookups also query keys beyond the first miss.
  if (use == Use::read && node.parent != kNone && nodes_[node.parent].placeholder) {
    dequeue(node.parent);
    stamp(nodes_[node.parent]);
    enqueue(node.parent);
  }
}

nvme::KvKey EvictionPolicy::evict(Time now) noexcept {
  shares_.update_ranks();
  const Account::Use* const retired = shares_.oldest_retired_leaf();
  const Handle victim = retired != nullptr ? std::get<2>(*retired) : choose_victim(now);
  const Node& node = nodes_[victim];
  const nvme::KvKey key = node.key;
  // The age of a retired value does not show whether the card is too small.
  if (retired == nullptr)
    age_meter_.record_eviction(position(node.last_use, node.tie_break), node.bytes, now);
  // A victim has children only if its own parent is absent. The children are then useless too, so
  // `missing_since` of 0 lets them be evicted without a grace period.
  remove(victim, /*missing_since=*/0);
  mark_full();
  return key;
}

bool EvictionPolicy::is_full() const noexcept {
  return full_bytes_ != 0 && bytes_ + full_bytes_ / kRoomDivisor >= full_bytes_ + shares_.retired_bytes();
}

std::uint64_t EvictionPolicy::hash(const nvme::KvKey& key) noexcept {
  return mix(mix(short_key(key) ^ hash_seed()));
}

std::uint64_t EvictionPolicy::memory_bytes() const noexcept {
  return nodes_.size() * sizeof(Node) + buckets_.size() * sizeof(Handle) + queued_ * kQueueEntryBytes +
         shares_.memory_bytes();
}

// No share protects a leaf that was not used within the share timeout. If there is no such leaf, every
// account is active, and the largest one exceeds its share.
EvictionPolicy::Handle EvictionPolicy::choose_victim(Time now) const noexcept {
  const Account& largest = shares_.largest();
  if (const Handle orphan = orphan_of(largest); orphan != kNone) return orphan;
  const Account& oldest = shares_.oldest();
  const auto& [last_use, tie_break, leaf] = *oldest.oldest_leaf();
  if (now - age_meter_.time_of(position(last_use, tie_break)) < share_timeout_)
    return std::get<2>(*largest.oldest_leaf());
  const bool is_idle = now - oldest.last_use >= share_timeout_;
  const Handle orphan = is_idle ? orphan_of(oldest) : kNone;
  return orphan != kNone ? orphan : leaf;
}

EvictionPolicy::Handle EvictionPolicy::orphan_of(const Account& account) const noexcept {
  if (orphans_ == Orphans::keep || account.placeholders.empty()) return kNone;
  const auto& [since, tie_break, handle] = *account.placeholders.begin();
  return clock_ > since + bytes_ / kOrphanGraceDivisor ? nodes_[handle].first_child : kNone;
}

// Records a use of `node`. Among nodes used at the same clock value, the node used last is evicted first.
// Lookups and reads arrive in prompt order, so this rule evicts a dialog from its end even if the values do
// not specify their parents.
void EvictionPolicy::stamp(Node& node) noexcept {
  node.last_use = clock_;
  node.tie_break = --tie_break_;
}

void EvictionPolicy::remove(Handle handle, std::uint64_t missing_since) {
  Node& node = nodes_[handle];
  Account& account = shares_.edit(node.namespace_id);
  const auto generation = account.generations.find(node.generation_tag);
  generation->second.bytes -= node.bytes;
  account.bytes -= node.bytes;
  bytes_ -= node.bytes;
  --size_;
  dequeue(handle);
  if (node.parent != kNone) unlink(handle);
  if (node.first_child == kNone) {
    release(handle);
  } else {
    node.placeholder = true;
    node.last_use = missing_since;
    enqueue(handle);
  }
  if (generation->second.bytes == 0) account.generations.erase(generation);
  shares_.settle(node.namespace_id);
}

void EvictionPolicy::link(Handle child, const Lineage& lineage) {
  Node& node = nodes_[child];
  nvme::KvKey key;
  std::ranges::copy(lineage.parent, key.bytes.begin());
  Handle parent = find(key, node.namespace_id);
  if (parent == kNone) {
    parent = allocate(key, node.namespace_id, /*hashed=*/true);
    nodes_[parent].last_use = clock_ + (lineage.later_segment != 0 ? kFragmentGraceBytes : 0);
  } else if (may_form_cycle(child, parent)) {
    return;
  } else {
    dequeue(parent);
  }
  node.parent = parent;
  node.previous_sibling = kNone;
  node.next_sibling = std::exchange(nodes_[parent].first_child, child);
  if (node.next_sibling != kNone) nodes_[node.next_sibling].previous_sibling = child;
  enqueue(parent);
}

void EvictionPolicy::unlink(Handle child) {
  Node& node = nodes_[child];
  const Handle handle = std::exchange(node.parent, kNone);
  Node& parent = nodes_[handle];
  dequeue(handle);
  if (node.next_sibling != kNone) nodes_[node.next_sibling].previous_sibling = node.previous_sibling;
  Handle& incoming =
      node.previous_sibling == kNone ? parent.first_child : nodes_[node.previous_sibling].next_sibling;
  incoming = node.next_sibling;
  if (parent.placeholder && parent.first_child == kNone) return release(handle);
  // A use of a block also counts as a use of its prefix, so the parent inherits the child's last use.
  if (!parent.placeholder) parent.last_use = std::max(parent.last_use, node.last_use);
  enqueue(handle);
}

// Cancels the additional grace period (kFragmentGraceBytes) when fragment 0 arrives and completes a value.
// The value's missing parent is then treated like the missing parent of an unfragmented value.
void EvictionPolicy::end_fragment_grace(Handle first_fragment) {
  Handle ancestor = nodes_[first_fragment].parent;
  for (int depth = 0; depth < kMaxWalkDepth && ancestor != kNone; ++depth) {
    Node& node = nodes_[ancestor];
    if (node.placeholder) {
      dequeue(ancestor);
      node.last_use = std::min(node.last_use, clock_);
      return enqueue(ancestor);
    }
    if (!node.later_fragment) return;
    ancestor = node.parent;
  }
}

// Returns true if linking `child` to `parent` might form a cycle. A cycle has no leaf, so its values would
// never be evicted.
bool EvictionPolicy::may_form_cycle(Handle child, Handle parent) const noexcept {
  if (nodes_[child].first_child == kNone) return parent == child;
  Handle ancestor = parent;
  for (int depth = 0; depth < kMaxWalkDepth && ancestor != kNone && ancestor != child; ++depth)
    ancestor = nodes_[ancestor].parent;
  return ancestor != kNone;
}

Account::Queue& EvictionPolicy::queue_of(const Node& node) {
  Account& account = shares_.edit(node.namespace_id);
  return node.placeholder ? account.placeholders : account.generations[node.generation_tag].leaves;
}

void EvictionPolicy::dequeue(Handle handle) {
  const Node& node = nodes_[handle];
  if (node.queued()) queued_ -= queue_of(node).erase({node.last_use, node.tie_break, handle});
}

void EvictionPolicy::enqueue(Handle handle) {
  const Node& node = nodes_[handle];
  if (!node.queued()) return;
  Account::Queue& queue = queue_of(node);
  ++queued_;
  queue.emplace_hint(queue.end(), node.last_use, node.tie_break, handle);
}

EvictionPolicy::Handle& EvictionPolicy::bucket(const nvme::KvKey& key) noexcept {
  return buckets_[hash(key) & (buckets_.size() - 1)];
}

// Searches only the given namespace, so that a namespace cannot protect another namespace's values from
// eviction by using them as parents.
EvictionPolicy::Handle EvictionPolicy::find(const nvme::KvKey& key, std::uint32_t namespace_id) noexcept {
  for (Handle handle = bucket(key); handle != kNone; handle = nodes_[handle].next) {
    const Node& node = nodes_[handle];
    if (node.namespace_id == namespace_id && short_key(node.key) == short_key(key)) return handle;
  }
  return kNone;
}

EvictionPolicy::Handle EvictionPolicy::allocate(const nvme::KvKey& key, std::uint32_t namespace_id,
                                                bool hashed) {
  if (free_ == kNone) {
    free_ = static_cast<Handle>(nodes_.size());
    nodes_.emplace_back();
  }
  const Handle handle = std::exchange(free_, nodes_[free_].next);
  nodes_[handle] = {.key = key, .hashed = hashed, .namespace_id = namespace_id};
  if (hashed) nodes_[handle].next = std::exchange(bucket(key), handle);
  return handle;
}

void EvictionPolicy::release(Handle handle) noexcept {
  Node& node = nodes_[handle];
  if (node.hashed) {
    Handle* incoming = &bucket(node.key);
    while (*incoming != handle)
      incoming = &nodes_[*incoming].next;
    *incoming = node.next;
  }
  node.next = std::exchange(free_, handle);
}

}  // namespace akv
