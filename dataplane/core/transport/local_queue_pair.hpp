// An I/O queue pair to a software card on this host, on which large values bypass the transport.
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
#include "transport/local_write.hpp"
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
// directly from the drives. For a Store with Command::shared set, lets the card copy the value from shared
// memory. All other commands pass through to the transport. If a drive read fails or the card refuses a local
// write, the command is repeated through the transport.
//
// Neither a drive's read nor the card's copy can be cancelled. Unlike with other queue pairs, buffers may
// therefore stay in use after on_response() and on_closed(); see is_in_use(). The object keeps itself alive
// until all of its reads have completed.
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
  // Returns true once the card has proved its identity on the Unix socket.
  [[nodiscard]] bool can_write() const noexcept { return is_granted_; }
  // Returns true if a drive may still write to the buffers of this command, or the card may still read them.
  // Call it while on_response() reports the command, or after the queue pair has closed.
  [[nodiscard]] bool is_in_use(std::uint32_t tag) const noexcept;
  // Calls `done` when the buffers of command `tag` are free. Requires that is_in_use(tag) has returned true.
  void after_use(std::uint32_t tag, std::function<void()> done);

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
  // A command that awaits the card's answer: a request for a record's location, a local write or, if
  // `is_repeated`, the retry of either through the transport.
  struct Asked {
    nvme::Sqe sqe;  // without kRetrievePlace and kStoreLocal
    Direction direction{Direction::none};
    IovecList data{};
    bool is_repeated{false};
  };

  void on_open() noexcept override { listener_.on_open(); }
  void on_data_received(std::uint32_t tag, std::uint32_t bytes) noexcept override {
    listener_.on_data_received(tag, bytes);
  }
  void on_response(std::uint32_t tag, const Response& response) noexcept override;
  void on_closed(DisconnectReason cause, const std::string& reason) noexcept override;
  // Handles events of the Unix socket until the drives have arrived, and of the reader's queue afterwards.
  void on_events(std::uint32_t events) noexcept override;

  void send_request();
  void on_answer(nvme::LocalReads outcome);
  [[nodiscard]] nvme::LocalReads receive_drives();
  [[nodiscard]] nvme::LocalReads open_reader(std::span<const UniqueFd> drives);
  [[nodiscard]] bool submit_read(const Command& command, const Asked& asked, std::uint32_t tag);
  [[nodiscard]] bool submit_write(const Command& command, const Asked& asked, std::uint32_t tag);
  void finish_write(std::uint32_t tag, const Asked& asked, Response response);
  void start_read(std::uint32_t tag, const Asked& asked, const nvme::Cqe& loan);
  // Removes and returns a read whose parts have all completed. Returns null if there is no such read.
  [[nodiscard]] std::unique_ptr<Read> take_completed_read();
  void finish_read(const Read& read);
  void repeat_through_transport(std::uint32_t tag, const Asked& asked);
  void return_parts();
  void watch(int fd);

  Reactor& reactor_;
  const int fence_;
  QueuePairListener& listener_;
  bool closed_{false};
  bool is_granted_{false};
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
  std::map<std::uint32_t, std::shared_ptr<LocalWrite>> writes_;
  std::shared_ptr<LocalQueuePair> self_;  // keeps this object alive while reads are in flight
  std::vector<nvme::ReturnedPart> unreturned_;
  TimerId retry_timer_{0};  // retries send_request() or, once the drives have arrived, return_parts()
  std::shared_ptr<QueuePair> transport_;
};

}  // namespace akv::transport
