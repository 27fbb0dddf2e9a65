// The placement rules, free of I/O. docs/internals/architecture.md#placement explains them.
#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "gateway/io/batch.hpp"
#include "kv/keys.hpp"

namespace akv::gateway {

inline constexpr std::size_t kSlots = 64;

using Slot = std::uint8_t;
using SlotMask = std::uint64_t;  // bit i stands for the card in slot i

// Stands for the memory tier as the target of a batch or the source of a value. No SlotMask contains it.
inline constexpr Slot kMemorySlot = kSlots;

[[nodiscard]] constexpr SlotMask mask_of(Slot slot) noexcept {
  return SlotMask{1} << slot;
}
[[nodiscard]] constexpr bool contains(SlotMask mask, Slot slot) noexcept {
  return (mask & mask_of(slot)) != 0;
}

// The part of a slot plan that workers use. Immutable, and replaced as a whole.
struct Routing {
  std::uint32_t num_dbs{1};
  std::array<std::optional<std::string>, kSlots> routable;  // the serial of each slot's card, if routable
  SlotMask planned{0};                                      // all cards of the plan, even if sick or absent
  SlotMask draining{0};                                     // cards that serve reads but take no new blocks
  SlotMask own{0};                                          // cards of this server; 0 if dialogs are spread

  [[nodiscard]] bool is_routable(std::string_view serial) const noexcept;
};

// The capacity of the card in each slot, in bytes; 0 if unknown.
using Capacities = std::array<std::uint64_t, kSlots>;

// A fast hash of a key in its namespace. Every gateway computes the same value.
[[nodiscard]] std::uint64_t placement_hash(const KeyspaceId& keyspace, const kv::EngineKey& key) noexcept;

// Returns the id by which clients identify a card. The id is never 0 or wire::kMemoryCard, and is the same on
// every gateway.
[[nodiscard]] std::uint32_t card_id(std::string_view serial) noexcept;

// Picks one of `candidates` (not empty) with a probability proportional to its capacity, by weighted
// rendezvous hashing (Schindelhauer and Schomaker, 2005). The choice depends on serials, not on slots.
[[nodiscard]] Slot choose_card(std::uint64_t hash, SlotMask candidates, const Routing& routing,
                               const Capacities& capacities) noexcept;

// A fixed-size, lossy table from placement_hash() to the card that last had the key. Thread-safe. A lost or
// wrong hint causes an extra round trip to the cards.
class LocationHints {
 public:
  LocationHints() : cells_(kCells) {}

  // Returns the hinted card if it is one of `cards`.
  [[nodiscard]] std::optional<Slot> find(std::uint64_t hash, SlotMask cards) const noexcept;
  void remember(std::uint64_t hash, Slot slot) noexcept;
  // Records that no card had the key. The record can be stale, so use it only to decide about prefix copies.
  void remember_absent(std::uint64_t hash) noexcept { remember(hash, kAbsent); }
  [[nodiscard]] bool was_absent(std::uint64_t hash) const noexcept { return load(hash).slot == kAbsent; }

  // Records the local card that should get a copy when a GET reads the key from another server.
  void remember_destination(std::uint64_t hash, Slot slot) noexcept { remember(~hash, slot); }
  // Returns the card among `local` that has the key, or else the card that should get its copy.
  [[nodiscard]] std::optional<Slot> destination(std::uint64_t hash, SlotMask local) const noexcept {
    const std::optional<Slot> holder = find(hash, local);
    return holder ? holder : find(~hash, local);
  }

  // Raises the popularity score of a prefix to which `new_blocks` were appended. The prefix has
  // `prefix_blocks` (>= 1) blocks, and `hash` is the hash of its last key. Returns true once the score
  // justifies a copy on another card.
  [[nodiscard]] bool earn_copy(std::uint64_t hash, std::size_t prefix_blocks,
                               std::size_t new_blocks) noexcept;
  // Resets the prefix's popularity score to zero.
  void spend_copy(std::uint64_t hash) noexcept;

  // Records a hit, which is the list of keys that a lookup found, until a GET reads the last key. `hash` is
  // the hash of that last key. Other hits may be evicted from the table. If a lookup spans several requests,
  // `previous` is the hash of the key before `keys`, and otherwise 0. Adjacent parts are merged into one hit,
  // in whichever order they finish.
  void remember_hit(std::uint64_t hash, std::vector<kv::EngineKey> keys, std::uint64_t previous);
  // Removes and returns the keys that remember_hit() recorded under `hash`, if any.
  [[nodiscard]] std::vector<kv::EngineKey> take_hit(std::uint64_t hash);
  // Counts one read of a list of keys from take_hit(), and returns the number of earlier reads, modulo 256.
  // `hash` identifies the whole list. It must not be the hash of a key, whose counter earn_copy() uses.
  [[nodiscard]] std::uint8_t count_read(std::uint64_t hash) noexcept;

 private:
  static constexpr std::size_t kCells = std::size_t{1} << 20U;
  static constexpr std::size_t kHits = 64;
  static constexpr std::size_t kMaxHitKeys = std::size_t{1} << 18U;  // total over all recorded hits
  static constexpr Slot kAbsent = kSlots + 1;

  struct Cell {
    std::uint16_t tag;  // the high bits of the hash; 0 marks an empty cell
    Slot slot;
    std::uint8_t credit;  // the popularity score of earn_copy(), or the read count of count_read()
  };

  struct Hit {
    std::atomic<std::uint64_t> hash{0};  // written under hits_mutex_
    std::uint64_t previous{0};
    std::vector<kv::EngineKey> keys;
  };

  [[nodiscard]] Cell load(std::uint64_t hash) const noexcept;
  void store(std::uint64_t hash, Cell cell) noexcept;

  std::vector<std::atomic<std::uint32_t>> cells_;
  std::mutex hits_mutex_;
  std::array<Hit, kHits> hits_;
};

}  // namespace akv::gateway
