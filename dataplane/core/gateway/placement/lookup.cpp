#include "gateway/placement/lookup.hpp"

#include <algorithm>
#include <bit>
#include <utility>

namespace akv::gateway {
namespace {

// A window is the number of keys in a round. A prefix lookup starts with small windows, because queries
// beyond the first miss are wasted. The maxima keep the duration of a round on a healthy card far below the
// lookup timeout.
constexpr std::size_t kFirstScanWindow = 64;
constexpr std::size_t kMaxWindow = 1024;
constexpr std::size_t kMaxRoundCommands = 8192;
// A lookup treats congested cards as slow (see defer()) once at most 1 / kTailDivisor of its keys remain to
// be found.
constexpr std::size_t kTailDivisor = 8;

// A long lookup starts with a wide window, because round trips dominate its duration on a busy card.
std::size_t first_scan_window(std::size_t keys) noexcept {
  return keys > 2 * kMaxWindow ? kMaxWindow / 2 : kFirstScanWindow;
}

std::optional<Slot> lowest(SlotMask mask) noexcept {
  return mask != 0 ? std::optional(static_cast<Slot>(std::countr_zero(mask))) : std::nullopt;
}

}  // namespace

Lookup::Lookup(Goal goal, std::size_t keys, SlotMask cards, std::optional<Slot> first_guess)
    : goal_(goal),
      cards_(cards),
      responsive_(cards),
      guess_(std::has_single_bit(cards) ? lowest(cards) : first_guess),
      keys_(keys),
      scan_window_(first_scan_window(keys)) {}

std::optional<Slot> Lookup::holder(std::size_t index) const noexcept {
  return keys_[index].holders != 0 ? std::optional(keys_[index].first_holder) : std::nullopt;
}

std::size_t Lookup::prefix_length() const noexcept {
  const auto is_missing = [](const KeyState& key) { return key.holders == 0 && !key.in_memory; };
  return static_cast<std::size_t>(std::ranges::find_if(keys_, is_missing) - keys_.begin());
}

void Lookup::found_in_memory(std::size_t index) noexcept {
  keys_[index].in_memory = true;
  skip(index, cards_);
  ++located_;
  has_memory_hits_ = true;
}

SlotMask Lookup::to_query(std::size_t index) const noexcept {
  const KeyState& key = keys_[index];
  return key.holders != 0 && goal_ != Goal::all_holders ? 0 : responsive_ & ~key.queried;
}

void Lookup::defer(Slot slot, std::size_t likely_keys) noexcept {
  if (goal_ == Goal::all_holders) return;
  deferred_ |= mask_of(slot);
  likely_keys_[slot] = likely_keys;
}

void Lookup::defer_near_end(Slot slot, std::size_t likely_keys) noexcept {
  if (goal_ == Goal::all_holders) return;
  congested_ |= mask_of(slot);
  likely_keys_[slot] = likely_keys;
}

SlotMask Lookup::likely_slow_holders(std::size_t index) const noexcept {
  if (to_query(index) == 0) return 0;
  SlotMask likely = index != 0 ? keys_[index - 1].holders : 0;
  for (Slot slot = 0; slot < kSlots; ++slot) {
    if (index < likely_keys_[slot]) likely |= mask_of(slot);
  }
  return likely & to_query(index);
}

std::vector<Lookup::Query> Lookup::next_round() {
  if (keys_.size() - located_ <= keys_.size() / kTailDivisor) deferred_ |= congested_;
  for (; position_ < keys_.size() && (to_query(position_) & ~deferred_) == 0; ++position_) {
    if (keys_[position_].in_memory) continue;
    // Each round on a slow card is expensive, so query the maximum number of keys at once.
    if (const SlotMask slow = likely_slow_holders(position_)) return queries(slow, kMaxWindow);
    guess_ = holder(position_);
    if (!guess_ && goal_ == Goal::prefix) return {};
  }
  if (position_ == keys_.size()) return {};
  if (guess_ && contains(to_query(position_) & ~deferred_, *guess_)) {
    return queries(mask_of(*guess_), std::exchange(scan_window_, std::min(4 * scan_window_, kMaxWindow)));
  }
  // Broadcast the next keys to all responsive cards that are not deferred. Each broadcast covers twice as
  // many keys as the last, so that a chain scattered over many cards does not need a round trip per key. A
  // long run of keys on one card shows that the chain is not scattered, so the next broadcast covers one key
  // again.
  if (position_ >= broadcast_end_ + kFirstScanWindow) broadcast_window_ = 1;
  scan_window_ = position_ == 0 ? first_scan_window(keys_.size()) : kFirstScanWindow;
  return queries(responsive_ & ~deferred_,
                 std::exchange(broadcast_window_, std::min(2 * broadcast_window_, kMaxWindow)));
}

std::vector<Lookup::Query> Lookup::queries(SlotMask cards, std::size_t window) {
  // Goals other than `prefix` query every key anyway, so they use the largest window. The exception is the
  // one-key broadcast that finds the card to scan.
  if (goal_ != Goal::prefix && window > 1) window = kMaxWindow;
  const auto card_count = static_cast<std::size_t>(std::popcount(cards));
  const std::size_t end =
      std::min(keys_.size(), position_ + std::min(window, kMaxRoundCommands / card_count));
  if (card_count > 1) broadcast_end_ = end;
  if ((cards & ~preferred_) != 0) cards |= preferred_;
  std::vector<Query> round;
  round.reserve(end - position_);
  unlocated_ = 0;
  only_elsewhere_ = 0;
  for (std::size_t index = position_; index < end; ++index) {
    SlotMask remaining = to_query(index) & cards;
    if (remaining != 0 && keys_[index].holders == 0) ++unlocated_;
    for (; remaining != 0; remaining &= remaining - 1)
      round.push_back({*lowest(remaining), static_cast<std::uint32_t>(index)});
  }
  return round;
}

void Lookup::record(Query query, bool present) noexcept {
  KeyState& key = keys_[query.index];
  key.queried |= mask_of(query.slot);
  if (!present) return;
  const bool is_preferred = contains(preferred_, query.slot);
  if (key.holders == 0) {
    --unlocated_;
    ++located_;
    congested_ &= ~mask_of(query.slot);
    key.first_holder = query.slot;
    if (!is_preferred) ++only_elsewhere_;
  } else if (is_preferred && !contains(preferred_, key.first_holder)) {
    key.first_holder = query.slot;
    --only_elsewhere_;
  }
  key.holders |= mask_of(query.slot);
}

}  // namespace akv::gateway
