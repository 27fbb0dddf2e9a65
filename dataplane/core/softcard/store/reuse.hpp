// Measures how likely a value is to be used again. See docs/design/eviction.md, "Which leaf goes first".
#pragma once

#include <algorithm>
#include <array>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <utility>
#include <vector>

namespace akv::softcard {

// A value starts in the class that its envelope names. The last four classes are for values that were reused
// once, twice, three times, and more often.
using ReuseClass = std::uint8_t;
inline constexpr ReuseClass kPutClasses = 8;
inline constexpr ReuseClass kReuseClasses = kPutClasses + 4;

[[nodiscard]] constexpr ReuseClass class_after_reuse(ReuseClass before) noexcept {
  return static_cast<ReuseClass>(std::clamp<int>(before + 1, kPutClasses, kReuseClasses - 1));
}

// For each class, the fraction of recent members that were used again.
class ReuseRates {
 public:
  // The counts decay over about `window` calls.
  void count_entry(ReuseClass entered, std::uint64_t window) noexcept {
    ++classes_[entered].entries;
    if (++entries_since_decay_ < window) return;
    entries_since_decay_ = 0;
    for (Counts& counts : classes_)
      counts = {counts.entries / 2, counts.reuses / 2};
  }
  void count_reuse(ReuseClass left) noexcept { ++classes_[left].reuses; }

  // The relative time for which a class is kept. Reuse fades with age, so a class with four times the rate is
  // worth only about twice the time.
  [[nodiscard]] double lifetime(ReuseClass of) const noexcept {
    return std::sqrt(std::clamp(classes_[of].reuses / (classes_[of].entries + kPriorEntries), kMinRate, 1.0));
  }

 private:
  // Limits the harm of rates that a change of workload has made wrong.
  static constexpr double kMinRate = 1.0 / 64;
  // Without evidence all classes have kMinRate, which gives LRU order.
  static constexpr double kPriorEntries = 32;

  struct Counts {
    double entries{0};
    double reuses{0};
  };
  std::array<Counts, kReuseClasses> classes_{};
  std::uint64_t entries_since_decay_{0};
};

// A lossy record of the classes of evicted values. Without it, a class that is evicted early would never be
// seen to be reused.
class GhostTable {
 public:
  // `resident` is the number of stored values. The table grows to four to eight cells for each.
  void add(std::uint64_t hash, ReuseClass reuse_class, std::uint64_t resident) {
    while (cells_.size() < 4 * resident) {
      // Cells are indexed by the low bits of the hash, so two copies keep every entry reachable.
      const std::size_t half = cells_.size();
      cells_.resize(2 * half);
      std::copy_n(cells_.data(), half, cells_.data() + half);
    }
    cell(hash) = static_cast<std::uint16_t>(tag(hash) * kReuseClasses + reuse_class);
  }
  // Returns and forgets the class of an evicted value.
  [[nodiscard]] std::optional<ReuseClass> take(std::uint64_t hash) noexcept {
    if (cell(hash) / kReuseClasses != tag(hash)) return std::nullopt;
    return static_cast<ReuseClass>(std::exchange(cell(hash), std::uint16_t{0}) % kReuseClasses);
  }
  [[nodiscard]] std::uint64_t memory_bytes() const noexcept { return cells_.size() * sizeof(std::uint16_t); }

 private:
  // Never 0, which marks an empty cell.
  [[nodiscard]] static int tag(std::uint64_t hash) noexcept { return 1 + static_cast<int>(hash >> 52U); }
  [[nodiscard]] std::uint16_t& cell(std::uint64_t hash) noexcept {
    return cells_[hash & (cells_.size() - 1)];
  }

  std::vector<std::uint16_t> cells_ = std::vector<std::uint16_t>(1);
};

}  // namespace akv::softcard
