// A worker's queue to one card, which spreads its commands over the card's paths.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_metrics.hpp"
#include "card/io.hpp"
#include "card/io_probe.hpp"

namespace akv::card {

class NvmeCard;
class NvmeIoQueue;
class NvmePath;

// Sends each command on the path that is expected to complete it first. A slow link thus receives a command
// only if a faster but busier link would take longer. Lives as long as its card. Used only on its worker's
// thread.
class CardQueue final : public IoQueue {
 public:
  CardQueue(NvmeCard& card, std::size_t worker);

  [[nodiscard]] bool ready() const noexcept override;
  [[nodiscard]] bool submit(IoRequest& request) noexcept override;
  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override;
  [[nodiscard]] std::uint32_t inflight() const noexcept override {
    return static_cast<std::uint32_t>(counters.inflight.get());
  }
  [[nodiscard]] std::chrono::microseconds round_trip() const noexcept override;
  [[nodiscard]] bool has_capacity(IoOp transfer) const noexcept override;
  [[nodiscard]] bool congested() const noexcept override;
  void report_corrupt() noexcept override;
  void report_intact() noexcept override { record_read(/*damaged=*/false); }
  void count_prompt_hits(std::uint64_t blocks) noexcept override { counters.prompt_hits.add(blocks); }

  void add_path(std::shared_ptr<NvmePath> path);
  // Requires that the path's queue is closed.
  void remove_path(const NvmePath& path);
  [[nodiscard]] bool has_several_paths() const noexcept { return paths_.size() > 1; }
  // Returns true if a path other than `path` is connected.
  [[nodiscard]] bool has_alternative_to(const NvmePath& path) const noexcept;
  // Resubmits a request whose connection has closed, with its original deadline. Returns false, with no
  // callbacks, if no path accepts the request.
  [[nodiscard]] bool fail_over(IoRequest& request, TimePoint deadline) noexcept;

  // Records an intact or damaged read in the card's health.
  void record_read(bool damaged) noexcept;
  // Arms a timer for the card's next I/O probe, if a probe is scheduled. The first worker whose timer fires
  // runs the probe.
  void schedule_probe() noexcept;
  [[nodiscard]] bool is_probe(const IoRequest* request) const noexcept { return probe_.owns(request); }

  CardCounters counters;  // totals over all paths, including removed paths

 private:
  // Calls visit(NvmeIoQueue&) for each connected queue whose path has the lowest NvmePath::rank().
  template <typename Visit>
  void for_each_in_use(Visit visit) const;
  // Returns the queue that is expected to complete the command first, or null if no path is connected.
  [[nodiscard]] NvmeIoQueue* choose(IoOp op, std::uint64_t bytes) const noexcept;
  [[nodiscard]] bool enqueue(IoRequest& request) noexcept;
  void run_probe() noexcept;

  NvmeCard& card_;
  const std::size_t worker_;
  Reactor& reactor_;
  std::vector<std::shared_ptr<NvmePath>> paths_;
  // Size of the last transfer. has_capacity() assumes that the next transfer has the same size.
  std::uint64_t transfer_bytes_{0};
  TimerId probe_timer_{0};
  IoProbe probe_;
};

}  // namespace akv::card
