// An I/O queue pair that reads large values from the drives of a software card on this host.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <span>
#include <vector>

#include "base/backoff.hpp"
#include "drive/drive_reader.hpp"
#include "nvme/local_io.hpp"
#include "transport/authenticating_queue_pair.hpp"
#include "transport/queue_pair.hpp"

namespace akv::transport {

// The pages in an engine's pool have at least this alignment. Other buffers are read through the card, which
// lets a client compare both paths on one gateway.
inline constexpr std::size_t kLocalReadAlignment = 128;

// Returns true if a local read can fill `data`. Everything after the first kValuePrefixBytes must be a single
// buffer that is aligned to kLocalReadAlignment. Unless the buffer is also aligned to a drive block, the
// value is moved within the buffer after the read.
[[nodiscard]] bool is_aligned_for_drives(std::span<const iovec> data) noexcept;

// For a Retrieve with Command::local set, requests the record's location from the card and reads the record
// directly from the drives. All other commands pass through to the transport. If a drive read fails, the
// Retrieve is retried through the card.
//
// A drive read cannot be cancelled, so unlike other queue pairs, this class may still use buffers after
// on_closed(); see is_reading(). The object keeps itself alive until all of its reads have completed.
class LocalQueuePair final : public QueuePair,
                             public std::enable_shared_from_this<LocalQueuePair>,
                             private QueuePairListener,
                             private FdHandler {
 public:
  // `fence` is passed to the constructor of DriveReader, which documents it.
  LocalQueuePair(Reactor& reactor, int fence, QueuePairListener& listener,
                 const TransportFactory& make_transport);
  ~LocalQueuePair() override;

  // Requests the drives' descriptors from the card, and retries with backoff while the outcome is `refused`.
  // Calls `report` with each outcome until the queue pair closes. Requires a connected queue, which `cntlid`
  // and `qid` identify.
  void request_drives(const nvme::LocalOffer& offer, std::uint16_t cntlid, std::uint16_t qid,
                      std::function<void(nvme::LocalReads)> report);
  // Returns true if a drive may still write to the buffers of this command.
  [[nodiscard]] bool is_reading(std::uint32_t tag) const noexcept { return reads_.contains(tag); }
  // Calls `done` when the drive read of command `tag` has completed. Requires is_reading(tag), and that the
  // queue pair has closed.
  void after_read(std::uint32_t tag, std::function<void()> done);

  void start() override { transport_->start(); }
  [[nodiscard]] bool submit(const Command& command, std::uint32_t tag) noexcept override;
  [[nodiscard]] bool reads_data_later(std::uint32_t bytes) const noexcept override {
    return transport_->reads_data_later(bytes);
  }
  [[nodiscard]] std::size_t max_vectors() const noexcept override { return transport_->max_vectors(); }
  [[nodiscard]] DmaDomain* dma_domain() const noexcept override { return transport_->dma_domain(); }
  [[nodiscard]] LinkStats link_stats() const noexcept override { return transport_->link_stats(); }
  [[nodiscard]] std::optional<std::uint16_t> command_id(std::uint32_t tag) const noexcept override {
    return transport_->command_id(tag);
  }
  void abort(std::uint32_t tag) noexcept override { transport_->abort(tag); }
  void flush() noexcept override { transport_->flush(); }
  void close(const std::string& reason) noexcept override { transport_->close(reason); }

 private:
  struct Read;
  // A Retrieve that awaits the card's answer: either a request for the record's location or, if
  // `is_repeated`, the retry of a failed local read.
  struct Asked {
    nvme::Sqe sqe;  // without kRetrievePlace
    IovecList data;
    bool is_repeated{false};
  };

  void on_open() noexcept override { listener_.on_open(); }
  void on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept override {
    listener_.on_data_received(tag, bytes);
  }
  void on_response(std::uint32_t tag, const Response& response) noexcept override;
  void on_closed(DisconnectReason cause, const std::string& reason) noexcept override;
  // Handles events of the Unix socket until the drives have arrived, and of the reader's ring afterwards.
  void on_events(std::uint32_t events) noexcept override;

  void send_request();
  void on_answer(nvme::LocalReads outcome);
  [[nodiscard]] nvme::LocalReads receive_drives();
  void start_read(std::uint32_t tag, const Asked& asked, nvme::RecordPlace place);
  // Removes and returns a read whose parts have all completed. Returns null if there is no such read.
  [[nodiscard]] std::unique_ptr<Read> take_completed_read();
  void finish_read(const Read& read);
  void repeat_through_card(const Read& read);
  void return_parts();
  void watch(int fd);

  Reactor& reactor_;
  const int fence_;
  QueuePairListener& listener_;
  bool closed_{false};
  nvme::LocalOffer offer_;
  nvme::DriveRequest request_;
  Backoff backoff_{std::chrono::milliseconds(200), std::chrono::seconds(30), make_uniform()};
  std::function<void(nvme::LocalReads)> report_;
  UniqueFd socket_;
  int watched_{-1};
  Striping striping_;
  std::shared_ptr<DriveReader> reader_;  // null until the drives have arrived
  std::map<std::uint32_t, Asked> asked_;
  std::map<std::uint32_t, std::unique_ptr<Read>> reads_;
  std::shared_ptr<LocalQueuePair> self_;  // keeps this object alive while reads are in flight
  std::vector<nvme::ReturnedPart> unreturned_;
  TimerId retry_timer_{0};  // retries send_request() or, once the drives have arrived, return_parts()
  std::shared_ptr<QueuePair> transport_;
};

}  // namespace akv::transport
