// Plans the Exist commands that locate keys on several cards. A state machine without I/O.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <vector>

#include "gateway/placement/policy.hpp"

namespace akv::gateway {

// A lookup has two kinds of round. A scan queries one card, which had the previous key, for the following
// keys. A broadcast queries all cards for the key at which the scan missed. Consecutive keys are usually on
// one card, so a lookup needs about (keys + cards) commands instead of (keys * cards). A holder of a key is a
// card that has the key.
class Lookup {
 public:
  enum class Goal : std::uint8_t {
    prefix,       // one holder of each key, up to the first key that has none
    every_key,    // one holder of each key
    all_holders,  // every holder of each key
  };
  struct Query {
    Slot slot;
    std::uint32_t index;
  };

  // `first_guess` is the card to scan first.
  Lookup(Goal goal, std::size_t keys, SlotMask cards, std::optional<Slot> first_guess = std::nullopt);

  // Returns the next round's queries, or none if the lookup is complete. Before the next call, unless
  // round_satisfied() is true, the caller must record() each query, or call exclude() or fail() for its card.
  [[nodiscard]] std::vector<Query> next_round();
  void record(Query query, bool present) noexcept;
  // Marks the key as absent from `cards` without a query.
  void skip(std::size_t index, SlotMask cards) noexcept { keys_[index].queried |= cards; }
  // Marks the key as present without a query. The key has no holder.
  void found_in_memory(std::size_t index) noexcept;
  // Makes one of `cards` the holder() of every key that it has. These cards join every scan of another card.
  void prefer(SlotMask cards) noexcept { preferred_ = cards; }
  // Marks a card as slow. The card is then queried only for a key that no other card has, and only if the key
  // is among the first `likely_keys` or follows a key that was found on this card.
  void defer(Slot slot, std::size_t likely_keys) noexcept;
  // Like defer(), for a congested card, but takes effect only once most keys were found on other cards. Until
  // then the congested card may have the whole dialog, so its answer is worth waiting for.
  void defer_near_end(Slot slot, std::size_t likely_keys) noexcept;
  // Continues without a card that timed out.
  void exclude(Slot slot) noexcept { responsive_ &= ~mask_of(slot); }
  void exclude_all(SlotMask cards) noexcept { responsive_ &= ~cards; }
  // Continues without a card that answered with an error or disconnected.
  void fail(Slot slot) noexcept {
    exclude(slot);
    failed_ |= mask_of(slot);
  }
  // True if the round's outstanding answers are no longer needed.
  [[nodiscard]] bool round_satisfied() const noexcept {
    return goal_ != Goal::all_holders && unlocated_ == 0;
  }
  // Returns the cards whose answers could still change a holder() although round_satisfied() is true.
  [[nodiscard]] SlotMask still_awaited() const noexcept { return only_elsewhere_ != 0 ? preferred_ : 0; }

  [[nodiscard]] SlotMask cards() const noexcept { return cards_; }
  [[nodiscard]] SlotMask responsive() const noexcept { return responsive_; }
  [[nodiscard]] SlotMask failed() const noexcept { return failed_; }
  [[nodiscard]] SlotMask holders(std::size_t index) const noexcept { return keys_[index].holders; }
  [[nodiscard]] bool is_in_memory(std::size_t index) const noexcept { return keys_[index].in_memory; }
  [[nodiscard]] bool has_memory_hits() const noexcept { return has_memory_hits_; }
  // Returns the card that first reported the key as present, or nullopt if no card has. See also prefer().
  [[nodiscard]] std::optional<Slot> holder(std::size_t index) const noexcept;
  // Returns the cards that have answered for the key, or were passed to skip().
  [[nodiscard]] SlotMask answered(std::size_t index) const noexcept { return keys_[index].queried; }
  // True if every card, including excluded ones, has answered for the key.
  [[nodiscard]] bool all_answered(std::size_t index) const noexcept {
    return (cards_ & ~keys_[index].queried) == 0;
  }
  // Number of leading keys that have a holder or are in memory.
  [[nodiscard]] std::size_t prefix_length() const noexcept;

 private:
  struct KeyState {
    SlotMask queried{0};
    SlotMask holders{0};
    Slot first_holder{0};
    bool in_memory{false};
  };

  [[nodiscard]] SlotMask to_query(std::size_t index) const noexcept;
  [[nodiscard]] SlotMask likely_slow_holders(std::size_t index) const noexcept;
  [[nodiscard]] std::vector<Query> queries(SlotMask cards, std::size_t window);

  Goal goal_;
  SlotMask cards_;
  SlotMask responsive_;
  SlotMask failed_{0};
  SlotMask preferred_{0};
  SlotMask deferred_{0};
  SlotMask congested_{0};  // cards passed to defer_near_end() on which no key has been found yet
  std::size_t located_{0};
  bool has_memory_hits_{false};
  std::array<std::size_t, kSlots> likely_keys_{};  // by slot; see defer()
  std::optional<Slot> guess_;
  std::vector<KeyState> keys_;
  std::size_t position_{0};        // first key that needs more queries
  std::size_t unlocated_{0};       // keys of this round without a holder
  std::size_t only_elsewhere_{0};  // keys of this round whose holder is not preferred
  std::size_t scan_window_;
  std::size_t broadcast_window_{1};
  std::size_t broadcast_end_{0};  // index after the last key of the latest round that queried several cards
};

}  // namespace akv::gateway
