// Writes the values that clients have given only to the memory tier to their cards
// (docs/internals/architecture.md#the-backlog).
#pragma once

#include <cstddef>
#include <cstdint>
#include <deque>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "gateway/placement/backlog_space.hpp"
#include "gateway/placement/backlog_write.hpp"
#include "gateway/placement/fanout.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/running_puts.hpp"

namespace akv::gateway {

// Each worker has its own Backlog, for the requests of its sessions. The backlog outlives those sessions.
//
// The requests of one session with the same anchor form a dialog, whose jobs are written in order. Dialogs
// take turns, and need no order among each other, because a BacklogWrite first writes its missing prefix.
class Backlog {
 public:
  Backlog(const PlacementContext& context, BacklogSpace& space, PrefixCopier& copier, RunningPuts& puts);

  // Serves a PUT or ANCHOR with wire::kMemoryOnly, without waiting for a card. Lists the entries of a PUT
  // that need no further store in Request::memory_keys.
  Task<> serve(Fanout& fanout, Request& request);
  // Waits until none of the request's keys is on its way to a card, in any worker. A client looks up its
  // prefix before it writes blocks through, so this keeps those blocks from overtaking the backlog.
  Task<> wait_until_written(Fanout& fanout, const Request& request) const;

 private:
  struct Job {
    Chain chain;
    std::list<memory::Tier::Claim> claims;  // one for each new value
    std::optional<BacklogSpace::Charge> charge;
    arena::Reservation key_budget;
    bool is_ready{false};  // the new values are in the tier
  };
  using DialogId = std::pair<std::uint64_t, std::uint64_t>;  // the session, and the hash of the anchor
  struct Dialog {
    std::shared_ptr<const Keyspace> keyspace;
    std::uint64_t session_id{0};
    kv::EngineKey anchor{};
    std::list<Request> anchors;  // the ANCHOR requests that have not run
    std::list<Job> jobs;
    bool is_scheduled{false};  // waits in `ready_` or for a retry, or has its turn
    unsigned failures{0};      // consecutive turns that have failed

    [[nodiscard]] DialogId id() const noexcept { return {session_id, placement_hash(keyspace->id, anchor)}; }
  };

  [[nodiscard]] std::shared_ptr<Dialog> dialog_of(const Request& request, const kv::EngineKey& anchor);
  void add_anchor(Request& request);
  Task<> add_values(Fanout& fanout, Request& request);
  Task<std::size_t> queue_values(Fanout& fanout, Request& request, Dialog& dialog, Job& job);

  void schedule(const std::shared_ptr<Dialog>& dialog);
  void forget(const Dialog& dialog);
  void start_turns();
  Task<> run_turn(Fanout& fanout, std::shared_ptr<Dialog> dialog);
  Task<Outcome> write_next(Fanout& fanout, Dialog& dialog);
  void drop_jobs(Dialog& dialog, std::optional<Outcome> reason);
  void count_lost(const Keyspace& keyspace, std::size_t blocks, Outcome reason) const;

  const PlacementContext& context_;
  BacklogSpace& space_;
  PrefixCopier& copier_;
  RunningPuts& running_puts_;
  std::map<DialogId, std::shared_ptr<Dialog>> dialogs_;
  std::deque<std::shared_ptr<Dialog>> ready_;
  std::size_t running_turns_{0};
  DeferredTask start_turns_;
};

}  // namespace akv::gateway
