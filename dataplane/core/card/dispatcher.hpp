// Sends an I/O queue's requests in order, within the queue depth and max_inflight_bytes.
#pragma once

#include <cstdint>
#include <functional>
#include <utility>

#include "base/reactor.hpp"
#include "card/local_path.hpp"
#include "card/request_table.hpp"

namespace akv::card {

class Dispatcher {
 public:
  // Completes a request that will not be sent, and removes the request from the table.
  using Reject = std::function<void(std::uint32_t index, IoStatus status)>;

  Dispatcher(NvmeCard& card, std::size_t worker, RequestTable& trackers, const LocalPath& local_path,
             Reject reject);

  // Both arguments must stay valid until stop().
  void start(transport::QueuePair& queue_pair, const ControllerInfo& info) noexcept;
  void stop() noexcept;
  // Sends the unsent requests after the current callback, so that one flush covers all of them.
  void schedule() noexcept {
    if (trackers_.first_unsent() != kNoIndex) dispatch_.request();
  }
  // Releases the request's bounce buffer, if any. Requires that the card can no longer access the request's
  // data.
  void unstage(Tracker& tracker) noexcept { staging_.release(std::move(tracker.staged)); }
  // Frees the pooled bounce buffers. Requires that unstage() was called for every request.
  void free_buffers() noexcept { staging_ = {}; }

 private:
  void dispatch() noexcept;
  void dispatch_later() noexcept;
  [[nodiscard]] bool send_next(std::uint64_t& prepared) noexcept;
  [[nodiscard]] bool stage(Tracker& tracker) noexcept;
  [[nodiscard]] std::uint64_t age_ms_of(const IoRequest& request) const noexcept;
  [[nodiscard]] bool submit(std::uint32_t index, std::uint64_t age_ms) noexcept;
  [[nodiscard]] bool flush_then_prepare(const Tracker& tracker) noexcept;

  NvmeCard& card_;
  CardCounters& counters_;
  Reactor& reactor_;
  RequestTable& trackers_;
  const LocalPath& local_path_;
  Reject reject_;
  transport::QueuePair* queue_pair_{nullptr};  // null while stopped
  const ControllerInfo* info_{nullptr};
  Staging staging_;
  DeferredTask dispatch_;
  TimerId dispatch_timer_{0};
};

}  // namespace akv::card
