#include "gateway/placement/policy.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <utility>

#include "base/bytes.hpp"
#include "base/crc32c.hpp"
#include "gateway/protocol/wire.hpp"
#include "kv/hashing.hpp"

namespace akv::gateway {
namespace {

// Each prefix has a popularity score (Cell::credit), and is copied to another card when the score reaches
// kCopyPrice. The score grows with each branch (a new continuation of the prefix) and with each appended
// block. Either 8 branches or 8 times the prefix's length in appended blocks is enough. Counting branches
// spreads a long system prompt early. Counting blocks spreads short prefixes, which are cheap to copy.
constexpr std::size_t kCopyPrice = 128;
constexpr std::size_t kBranchesPerCopy = 8;
constexpr std::size_t kAppendedPerCopiedBlock = 8;

// Hashes `hash` and `serial` to a uniformly distributed number in (0, 1).
double uniform_draw(std::uint64_t hash, std::string_view serial) noexcept {
  for (const char character : serial)
    hash = kv::mix64(hash, static_cast<unsigned char>(character));
  return std::ldexp(static_cast<double>(hash >> 12U) + 0.5, -52);
}

}  // namespace

bool Routing::is_routable(std::string_view serial) const noexcept {
  return std::ranges::any_of(routable, [serial](const auto& card) { return card == serial; });
}

std::uint64_t placement_hash(const KeyspaceId& keyspace, const kv::EngineKey& key) noexcept {
  auto hash = load_le<std::uint64_t>(keyspace.data());
  for (std::size_t offset = 0; offset < key.size(); offset += sizeof hash)
    hash = kv::fmix(hash ^ load_le<std::uint64_t>(key.data() + offset));
  return hash;
}

std::uint32_t card_id(std::string_view serial) noexcept {
  return std::clamp(crc32c(std::as_bytes(std::span(serial))), 1U, wire::kMemoryCard - 1);
}

Slot choose_card(std::uint64_t hash, SlotMask candidates, const Routing& routing,
                 const Capacities& capacities) noexcept {
  // A card that reports no capacity is weighted like the largest one.
  const std::uint64_t fallback = std::max<std::uint64_t>(1, std::ranges::max(capacities));
  Slot best = 0;
  double best_score = 0;
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (!contains(candidates, slot)) continue;
    const auto weight = static_cast<double>(capacities[slot] != 0 ? capacities[slot] : fallback);
    const double score = weight / -std::log(uniform_draw(hash, *routing.routable[slot]));
    if (score > best_score) {
      best = slot;
      best_score = score;
    }
  }
  return best;
}

// Returns the table entry for `hash`. If the entry is unused or belongs to another hash, returns a new entry
// that refers to no card and has a count of zero.
LocationHints::Cell LocationHints::load(std::uint64_t hash) const noexcept {
  const auto tag = static_cast<std::uint16_t>(hash >> 48U | 1U);
  const auto cell = std::bit_cast<Cell>(cells_[hash % kCells].load(std::memory_order_relaxed));
  return cell.tag == tag ? cell : Cell{.tag = tag, .slot = kSlots, .credit = 0};
}

void LocationHints::store(std::uint64_t hash, Cell cell) noexcept {
  cells_[hash % kCells].store(std::bit_cast<std::uint32_t>(cell), std::memory_order_relaxed);
}

std::optional<Slot> LocationHints::find(std::uint64_t hash, SlotMask cards) const noexcept {
  const Slot slot = load(hash).slot;
  return slot < kSlots && contains(cards, slot) ? std::optional(slot) : std::nullopt;
}

void LocationHints::remember(std::uint64_t hash, Slot slot) noexcept {
  Cell cell = load(hash);
  if (cell.slot == slot) return;  // A redundant store would invalidate the cache line for other workers.
  cell.slot = slot;
  store(hash, cell);
}

bool LocationHints::earn_copy(std::uint64_t hash, std::size_t prefix_blocks,
                              std::size_t new_blocks) noexcept {
  const std::size_t earned =
      kCopyPrice / kBranchesPerCopy + kCopyPrice * new_blocks / (kAppendedPerCopiedBlock * prefix_blocks);
  Cell cell = load(hash);
  cell.credit = static_cast<std::uint8_t>(std::min(kCopyPrice, cell.credit + earned));
  store(hash, cell);
  return cell.credit == kCopyPrice;
}

void LocationHints::spend_copy(std::uint64_t hash) noexcept {
  Cell cell = load(hash);
  cell.credit = 0;
  store(hash, cell);
}

void LocationHints::remember_hit(std::uint64_t hash, std::vector<kv::EngineKey> keys,
                                 std::uint64_t previous) {
  const std::lock_guard lock(hits_mutex_);
  if (Hit& before = hits_[previous % kHits]; before.hash == previous && !before.keys.empty()) {
    before.keys.insert(before.keys.end(), keys.begin(), keys.end());
    keys = std::exchange(before.keys, {});
    previous = before.previous;
  }
  const auto follows = [hash](const Hit& other) { return other.previous == hash && !other.keys.empty(); };
  if (const auto after = std::ranges::find_if(hits_, follows); after != hits_.end()) {
    const auto rest = std::exchange(after->keys, {});
    keys.insert(keys.end(), rest.begin(), rest.end());
    hash = after->hash;
  }
  Hit& hit = hits_[hash % kHits];
  // Do not replace a longer list with this part of a lookup. Another client's lookup of the same keys may
  // already have recorded all parts.
  if (previous != 0 && hit.hash == hash && hit.keys.size() > keys.size()) return;
  hit.hash = hash;
  hit.previous = previous;
  hit.keys = std::move(keys);
  std::size_t free_keys = kMaxHitKeys;
  for (std::size_t i = 0; i < kHits; ++i) {
    auto& kept = hits_[(hash + i) % kHits].keys;
    if (kept.size() > free_keys) kept = std::vector<kv::EngineKey>();
    free_keys -= kept.size();
  }
}

std::vector<kv::EngineKey> LocationHints::take_hit(std::uint64_t hash) {
  Hit& hit = hits_[hash % kHits];
  // This function runs for every block that is read, so the common case avoids the lock.
  if (hit.hash != hash) return {};
  const std::lock_guard lock(hits_mutex_);
  return hit.hash == hash ? std::exchange(hit.keys, {}) : std::vector<kv::EngineKey>{};
}

std::uint8_t LocationHints::count_read(std::uint64_t hash) noexcept {
  Cell cell = load(hash);
  const std::uint8_t earlier = cell.credit++;
  store(hash, cell);
  return earlier;
}

}  // namespace akv::gateway
