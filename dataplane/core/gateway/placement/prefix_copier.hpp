// Copies blocks between cards for three purposes: to gather a dialog on the card that has its newest blocks,
// to replicate popular prefixes, and to evacuate active dialogs from draining cards.
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <span>
#include <unordered_set>
#include <vector>

#include "arena/budget.hpp"
#include "gateway/placement/prefix_copy.hpp"
#include "gateway/placement/request.hpp"

namespace akv::gateway {

// Runs one copy at a time in the background. Each worker has its own PrefixCopier.
//
// A failed copy is retried only if it moves a dialog off a draining card. Other copies are best effort,
// because lookups also find a dialog that is split over cards, and the dialog's next PUT queues the copy
// again.
class PrefixCopier {
 public:
  // Bounce buffers are charged to `memory`. `pending` counts the jobs and votes of all workers.
  PrefixCopier(const PlacementContext& context, arena::Budget& memory, std::atomic<std::uint64_t>& pending);

  // Queues a job. Drops the job if it is a duplicate or the queue is full.
  void add(CopyJob job);
  // Queues a copy to `target` of the request's keys that only other cards have. `holders[i]` is the set of
  // cards that have key i of the request's chain; keys beyond `holders` are not copied. `block_bytes` is the
  // estimated size of a block.
  void copy_missing(const UsableCards& cards, const Request& request, std::span<const SlotMask> holders,
                    Slot target, std::size_t block_bytes);
  // Queues a copy of the chain `keys` off the draining cards, unless LocationHints already places every key
  // on a writable card.
  void evacuate(const UsableCards& cards, std::shared_ptr<const Keyspace> keyspace,
                std::vector<kv::EngineKey> keys);
  // If `last` is the last key that a recent lookup found, counts one read of the prefix that the lookup
  // found. A large prefix that is read often is copied to another card; see run_vote().
  void count_read(const UsableCards& cards, const std::shared_ptr<const Keyspace>& keyspace,
                  const Entry& last);

 private:
  void start_next_job();
  void start_copy(UsableCards cards);
  Task<> run_copy(Fanout& fanout);
  void job_finished(bool succeeded);
  Task<> run_vote(Fanout& fanout, CopyJob job, std::uint64_t hit, std::uint64_t ballot);

  const PlacementContext& context_;
  arena::Budget& memory_;
  std::atomic<std::uint64_t>& pending_;
  std::deque<CopyJob> jobs_;  // the first one is running
  std::unordered_set<std::uint64_t> job_hashes_;
  std::size_t queued_keys_{0};
  std::size_t running_votes_{0};
};

}  // namespace akv::gateway
