// The cards and the other resources that a worker offers to placement.
#pragma once

#include <array>
#include <bit>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <string>

#include "base/reactor.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/io/value_copy.hpp"
#include "gateway/io/write_counters.hpp"
#include "gateway/placement/lookup.hpp"
#include "gateway/placement/policy.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/limits.hpp"
#include "memory/tier.hpp"

namespace akv::gateway {

class PrefixRefresher;

// The cards that were routable and connected when a request or a copy started.
struct UsableCards {
  std::shared_ptr<const Routing> routing;
  SlotMask mask{0};
  Capacities capacities{};
  SlotMask software{0};
  // card::Slowness defines these four conditions.
  SlotMask slow{0};
  SlotMask slow_lookups{0};
  SlotMask progressing{0};
  SlotMask congested{0};
  std::array<std::chrono::nanoseconds, kSlots> lookup_latencies{};  // of the cards in slow_lookups
  SlotMask failed{0};  // cards on which this request's PUT failed

  // Returns the cards that accept new blocks. Slow cards are included only if no other card accepts blocks.
  [[nodiscard]] SlotMask writable() const noexcept {
    const SlotMask accepting = mask & ~routing->draining & ~failed;
    return (accepting & ~slow) != 0 ? accepting & ~slow : accepting;
  }
  [[nodiscard]] SlotMask draining() const noexcept { return mask & routing->draining; }
  // Returns this server's cards that are healthy and accept new blocks. While there is such a card, dialogs
  // follow their engine: stores and copies go to these cards, and reads prefer these cards.
  [[nodiscard]] SlotMask local() const noexcept { return writable() & routing->own & ~slow; }
  // Returns the local cards, or `others` if there is none.
  [[nodiscard]] SlotMask local_or(SlotMask others) const noexcept { return local() != 0 ? local() : others; }
  // Returns the cards for new blocks that stayed responsive during `lookup`, or all of them if none did.
  [[nodiscard]] SlotMask candidates(const Lookup& lookup) const noexcept {
    const SlotMask targets = local_or(writable());
    const SlotMask responsive = lookup.responsive() & targets;
    return responsive != 0 ? responsive : targets;
  }
  [[nodiscard]] std::optional<Slot> only_card() const noexcept {
    if (!std::has_single_bit(mask)) return std::nullopt;
    return static_cast<Slot>(std::countr_zero(mask));
  }
  // See choose_card(). `among` must not be empty.
  [[nodiscard]] Slot choose(std::uint64_t hash, SlotMask among) const noexcept {
    return choose_card(hash, among, *routing, capacities);
  }
  [[nodiscard]] const std::string& serial(Slot slot) const noexcept { return *routing->routable[slot]; }
};

// Runs batches on cards. Never invokes a batch's callbacks from inside these calls.
class Dispatcher {
 public:
  [[nodiscard]] virtual UsableCards usable_cards() = 0;
  virtual void submit(const std::string& serial, const std::shared_ptr<Batch>& batch) = 0;
  virtual void submit_to_memory(const std::shared_ptr<Batch>& batch) = 0;
  // Makes the batch finish without waiting for its card.
  virtual void cancel(const std::shared_ptr<Batch>& batch, Outcome reason) = 0;
  // Counts the blocks that the lookup of a prompt found on a card.
  virtual void count_prompt_hits(const std::string& serial, std::uint64_t blocks) noexcept = 0;

 protected:
  ~Dispatcher() = default;
};

// The resources of the worker on which a request or a copy runs.
struct PlacementContext {
  Reactor& reactor;
  Dispatcher& dispatcher;
  const Limits& limits;
  Counters& counters;
  LocationHints& hints;
  WriteCounters& write_counters;
  PendingCopies& pending_copies;
  memory::Tier* memory;  // null if the gateway has no memory tier
  PrefixRefresher& refresher;
  std::size_t& background_lookups;  // number of background lookups in flight
  SlotMask& late_cards;             // cards whose latest background lookup exceeded the lookup timeout
};

}  // namespace akv::gateway
