// The card's side of the Unix connection over which one I/O queue of a gateway receives the drives,
// returns lent records, and passes the memory of local writes.
#pragma once

#include <cstdint>
#include <deque>
#include <memory>
#include <optional>
#include <span>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "drive/local_socket.hpp"
#include "nvme/local_io.hpp"
#include "softcard/store/lender.hpp"
#include "softcard/transport/source_copier.hpp"

namespace akv::softcard {

class Worker;

// Used only on the thread of the I/O queue's worker.
class LocalHost final : private FdHandler {
 public:
  // Sends read-only descriptors of the drives over an authenticated `socket`. Throws std::system_error.
  LocalHost(Worker& worker, Lender& lender, SourceCopier& copier, std::shared_ptr<UniqueFd> socket,
            const nvme::Token& card_proof);
  ~LocalHost() { close(); }
  LocalHost(const LocalHost&) = delete;
  LocalHost& operator=(const LocalHost&) = delete;

  // Calls Borrower::lend(). Returns nullopt once the Unix connection has closed.
  [[nodiscard]] std::optional<LentRecord> lend(const nvme::KvKey& key, std::uint32_t max_bytes);
  // Returns the source of the queue's next local write, or null if the card must refuse that write.
  [[nodiscard]] std::shared_ptr<LocalSource> take_source();

 private:
  void on_events(std::uint32_t events) noexcept override;
  [[nodiscard]] bool receive();
  void add_source(std::span<const std::byte> bytes, ReceivedMessage message);
  void take_back(std::span<const nvme::ReturnedPart> parts);
  void close() noexcept;

  Worker& worker_;
  SourceCopier& copier_;
  std::shared_ptr<UniqueFd> socket_;
  std::optional<Borrower> borrower_;
  std::deque<std::shared_ptr<LocalSource>> sources_;  // await their commands; null if refused
};

}  // namespace akv::softcard
