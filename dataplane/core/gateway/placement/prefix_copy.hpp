// One copy of a chain's blocks to another card.
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "arena/budget.hpp"
#include "base/task.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/protocol/heap_buffer.hpp"

namespace akv::gateway {

struct CopyJob {
  UsableCards cards;
  std::shared_ptr<const Keyspace> keyspace;
  Slot target{0};
  std::vector<kv::EngineKey> keys;  // in prompt order; those already on the target are skipped
  std::vector<Slot> sources;        // one per key
  std::size_t block_bytes{0};       // an estimate, because Exist reports no length
  bool evacuation{false};           // a copy off draining cards, which chooses `target` and `sources` itself
  unsigned retries{0};
  TimePoint not_before{};
};

// Finds the blocks that are missing on the target, then reads and writes them one buffer at a time. The
// buffer may still be in use by a card after run(), so keep this object alive until Fanout::released()
// completes.
class PrefixCopy {
 public:
  // The buffer is charged to `memory`.
  PrefixCopy(Fanout& fanout, CopyJob job, arena::Budget& memory);

  // Runs the copy. Returns false if the copy may be incomplete.
  Task<bool> run();

 private:
  struct Block {
    std::uint32_t index;                     // in the job's keys
    std::optional<std::uint64_t> writes;     // the key's write count before the read; see WriteCounters
    std::optional<std::uint64_t> deletions;  // the key's count of DELETE requests before the read
    std::span<std::byte> value;              // empty until it is read
    kv::Link link{};
    std::optional<BootTime> accepted{};
  };

  Task<> find_missing();
  Task<> plan_evacuation();
  [[nodiscard]] bool start_chunk();
  Task<> read_chunk();
  Task<> write_chunk();
  Task<> delete_stale_copies();
  [[nodiscard]] std::optional<std::uint64_t> writes_of(std::uint32_t index) const noexcept;
  [[nodiscard]] std::optional<std::uint64_t> deletions_of(std::uint32_t index) const noexcept;
  void remember_card(std::uint32_t index, Slot slot) const noexcept;

  Fanout& fanout_;
  CopyJob job_;
  arena::Budget& memory_;
  std::deque<std::uint32_t> missing_;  // indexes of the keys that are yet to be copied
  std::vector<Block> chunk_;
  std::shared_ptr<HeapBuffer> buffer_;
  bool failed_{false};
  // True if a block was skipped because its write or deletion counter changed during the copy. Keys share
  // counters, so the block may be unchanged and still need a copy.
  bool skipped_{false};
};

}  // namespace akv::gateway
