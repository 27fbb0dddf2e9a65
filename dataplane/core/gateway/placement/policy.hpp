// The placement rules, free of I/O. docs/design/placement.md explains them.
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

[[nodiscard]] constexpr SlotMask mask_of(Slot slot) noexcept {
  return SlotMask{1} << slot;
}
[[nodiscard]] constexpr bool contains(SlotMask mask, Slot slot) noexcept {
  return (mask & mask_of(slot)) != 0;
}

// The part of a slot plan that workers use. Immutable, and replaced as a whole.
struct Routing {
  std::uint32_t num_dbs{1};
  std::array<std::optional<std::string>, kSlots> routable;  // serials
  SlotMask planned{0};                                      // includes cards that are sick or absent
  SlotMask draining{0};                                     // cards that serve reads but take no new blocks

  [[nodiscard]] bool is_routable(std::string_view serial) const noexcept;
};

// Bytes per slot; 0 if unknown.
using Capacities = std::array<std::uint64_t, kSlots>;

// A fast hash of a key in its namespace. Every gateway computes the same value.
[[nodiscard]] std::uint64_t placement_hash(const KeyspaceId& keyspace, const kv::EngineKey& key) noexcept;

// Names a card to clients. Never 0, and the same on every gateway.
[[nodiscard]] std::uint32_t card_id(std::string_view serial) noexcept;

// Picks one of `candidates` (not empty) with a probability proportional to its capacity, by weighted
// rendezvous hashing (Schindelhauer and Schomaker, 2005). The choice depends on serials, not on slots.
[[nodiscard]] Slot choose_card(std::uint64_t hash, SlotMask candidates, const Routing& routing,
                               const Capacities& capacities) noexcept;

// A fixed-size, lossy table from placement_hash() to the card that last had the key. Thread-safe. A lost or
// wrong hint costs a round trip and never a hit.
class LocationHints {
 public:
  LocationHints() : cells_(kCells) {}

  // Returns the hinted card if it is one of `cards`.
  [[nodiscard]] std::optional<Slot> find(std::uint64_t hash, SlotMask cards) const noexcept;
  void remember(std::uint64_t hash, Slot slot) noexcept;
  // Records that no card had the key. Only prefix copies may rely on that, because it can be out of date.
  void remember_absent(std::uint64_t hash) noexcept { remember(hash, kAbsent); }
  [[nodiscard]] bool was_absent(std::uint64_t hash) const noexcept { return load(hash).slot == kAbsent; }

  // Records that `new_blocks` were appended to the prefix of `prefix_blocks` (>= 1) that ends with this key.
  // Returns true once the prefix has earned a copy on another card.
  [[nodiscard]] bool earn_copy(std::uint64_t hash, std::size_t prefix_blocks,
                               std::size_t new_blocks) noexcept;
  void spend_copy(std::uint64_t hash) noexcept;

  // Keeps the keys that a lookup found, under the hash of the last one, until a GET reads that key. Other
  // hits may be forgotten to make room. For a lookup in pieces, `previous` is the hash of the key before this
  // piece, or 0. Adjacent pieces become one hit, in whichever order they finish.
  void remember_hit(std::uint64_t hash, std::vector<kv::EngineKey> keys, std::uint64_t previous);
  // Returns those keys once, or none.
  [[nodiscard]] std::vector<kv::EngineKey> take_hit(std::uint64_t hash);
  // Counts a read of the hit that has this hash of its own. Returns the number of earlier reads, modulo 256.
  [[nodiscard]] std::uint8_t count_read(std::uint64_t hash) noexcept;

 private:
  static constexpr std::size_t kCells = std::size_t{1} << 20U;
  static constexpr std::size_t kHits = 64;
  static constexpr std::size_t kMaxHitKeys = std::size_t{1} << 18U;  // of all hits together
  static constexpr Slot kAbsent = kSlots + 1;

  struct Cell {
    std::uint16_t tag;  // 0 marks an empty cell
    Slot slot;
    std::uint8_t credit;  // or the reads of a hit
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
