// Chooses, for one I/O queue, between reading through the card and reading directly from its drives
// (docs/design/local-io.md).
#pragma once

#include <atomic>
#include <cstdint>
#include <memory>
#include <optional>

#include "card/bring_up.hpp"
#include "card/card_metrics.hpp"
#include "card/request_table.hpp"
#include "transport/local_queue_pair.hpp"

namespace akv::card {

class NvmeCard;

// Used only on its worker's thread, except for state().
class LocalPath {
 public:
  LocalPath(NvmeCard& card, CardCounters& counters) noexcept : card_(card), counters_(counters) {}

  // Returns the queue pair for a new connection.
  [[nodiscard]] std::shared_ptr<transport::QueuePair> open(Reactor& reactor, const ControllerInfo& info,
                                                           transport::QueuePairListener& listener,
                                                           const transport::TransportFactory& make_transport);
  void on_connected(std::uint16_t cntlid, std::uint16_t qid);
  void on_closed() noexcept;
  // Returns the state of local reads on this queue, or nullopt if the queue is not connected.
  [[nodiscard]] std::optional<nvme::LocalReads> state() const noexcept { return state_.load().value; }

  // Returns true if the card may skip its checksum for this request.
  [[nodiscard]] bool is_unchecked(const IoRequest& request) const noexcept;
  // Marks a Retrieve `command` as unchecked and as eligible for a local read, as far as its request allows.
  void prepare(const Tracker& tracker, transport::Command& command) const noexcept;
  // Counts a successful Retrieve in the metrics: as a local read, or under the reason why it was not read
  // locally.
  void count(const Tracker& tracker, transport::Source source, std::uint32_t value_size) noexcept;

  // For a closed connection: returns true if a drive may still write to this command's buffers.
  [[nodiscard]] bool is_reading(std::uint32_t tag) const noexcept {
    return local_ && local_->is_reading(tag);
  }
  // Detaches a request for which is_reading(tag) is true, and releases it when the drive read has completed.
  void release_after_read(std::uint32_t tag, IoRequest& request);

 private:
  // Aligned to its size, because Clang would otherwise need libatomic to load and store it.
  struct alignas(2) State {
    std::optional<nvme::LocalReads> value;
  };

  NvmeCard& card_;
  CardCounters& counters_;
  std::optional<nvme::LocalOffer> offer_;
  std::shared_ptr<transport::LocalQueuePair> local_;
  std::atomic<State> state_{State{}};
};

}  // namespace akv::card
