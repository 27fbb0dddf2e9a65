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
  bool evacuation{false};           // `target` and `sources` are chosen when the job runs
  unsigned retries{0};
  TimePoint not_before{};
};

// Finds the blocks that the target lacks, then reads and writes them one chunk at a time. It lends its buffer
// to the cards, so keep it until the fanout's batches are released.
class PrefixCopy {
 public:
  // The buffer is charged to `memory`.
  PrefixCopy(Fanout& fanout, CopyJob job, arena::Budget& memory);

  // Returns false if blocks that should have been copied may not have been.
  Task<bool> run();

 private:
  struct Block {
    std::uint32_t index;                     // in the job's keys
    std::optional<std::uint64_t> writes;     // the key's count before the read
    std::optional<std::uint64_t> deletions;  // likewise, counting only DELETE requests
    std::span<std::byte> value;              // empty until it is read
    kv::Link link{};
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
  // A block seemed to change during its copy. Keys share counters, so it may well still be needed.
  bool skipped_{false};
};

}  // namespace akv::gateway
