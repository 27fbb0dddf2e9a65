// Chooses, for one I/O queue, between the transport and local reads and writes
// (docs/internals/architecture.md).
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
  // Returns true if this Store is eligible for a local write. Its data must then be final before prepare().
  [[nodiscard]] bool may_write(const Tracker& tracker) const noexcept;
  // Marks `command` as unchecked and as eligible for a local read or write, as far as its request allows.
  void prepare(const Tracker& tracker, transport::Command& command) const noexcept;
  // Counts a successful Retrieve in the metrics: as a local read, or under the reason why it was not read
  // locally.
  void count_read(const Tracker& tracker, transport::DataPath path, std::uint32_t value_size) noexcept;
  // Counts a successful Store in the metrics, if it was a local write.
  void count_write(const Tracker& tracker, transport::DataPath path) noexcept;

  // See LocalQueuePair::is_in_use().
  [[nodiscard]] bool is_in_use(std::uint32_t tag) const noexcept { return local_ && local_->is_in_use(tag); }
  // Releases a completed request. If is_in_use(tag), detaches the request now and releases it later.
  void release(std::uint32_t tag, IoRequest& request);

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
