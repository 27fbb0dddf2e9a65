// S3-FIFO, a scan-resistant eviction policy (Yang et al., SOSP 2023).
#pragma once

#include <cstdint>
#include <deque>
#include <optional>
#include <unordered_map>
#include <vector>

namespace akv::arena {

// New blocks enter the small queue. Those that are hit there move to the main queue; the others are evicted
// and their hashes enter the ghost queue. A block whose hash is a ghost goes straight to the main queue. The
// small queue gets half the capacity instead of the paper's 10 %, because dialogs return only after minutes.
//
// Weights and capacity use any one unit. The class tracks slots and stores no data. Not thread-safe.
class S3Fifo {
 public:
  using Slot = std::uint32_t;  // a dense, reusable index chosen by the caller

  explicit S3Fifo(std::uint64_t capacity) noexcept : capacity_(capacity) {}

  // Does not evict; the caller does until used() fits.
  void set_capacity(std::uint64_t capacity) noexcept { capacity_ = capacity; }
  [[nodiscard]] std::uint64_t used() const noexcept { return small_.weight + main_.weight; }
  [[nodiscard]] std::size_t size() const noexcept { return small_.count + main_.count; }

  // `slot` must not be tracked. `hash` identifies the block in the ghost queue.
  void insert(Slot slot, std::uint64_t hash, std::uint32_t weight);
  void hit(Slot slot) noexcept;
  // Removes a slot without leaving a ghost.
  void erase(Slot slot) noexcept;
  // Removes and returns the next victim, or nullopt if there are no slots.
  [[nodiscard]] std::optional<Slot> evict();

 private:
  static constexpr Slot kNone = ~Slot{0};
  static constexpr std::uint8_t kMaxUses = 3;

  struct Node {
    std::uint64_t hash{0};
    std::uint32_t weight{0};
    Slot newer{kNone};
    Slot older{kNone};
    std::uint8_t uses{0};
    bool in_main{false};
  };
  struct Queue {
    Slot newest{kNone};
    Slot oldest{kNone};
    std::uint64_t weight{0};
    std::size_t count{0};
  };

  [[nodiscard]] Queue& queue_of(const Node& node) noexcept { return node.in_main ? main_ : small_; }
  void append(Slot slot) noexcept;
  void unlink(Slot slot) noexcept;
  [[nodiscard]] std::optional<Slot> evict_small();
  [[nodiscard]] Slot evict_main() noexcept;
  void add_ghost(std::uint64_t hash);
  [[nodiscard]] bool take_ghost(std::uint64_t hash);

  std::uint64_t capacity_;
  std::vector<Node> nodes_;
  Queue small_;
  Queue main_;
  std::deque<std::uint64_t> ghosts_;  // hashes, oldest first
  std::unordered_map<std::uint64_t, std::uint64_t>
      ghost_index_;                  // hash -> sequence number of its newest ghost
  std::uint64_t first_sequence_{0};  // of ghosts_.front()
};

}  // namespace akv::arena
