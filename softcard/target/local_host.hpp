// The card's side of the Unix connection over which one I/O queue of a gateway receives the drives and
// returns lent records.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "nvme/local_io.hpp"
#include "softcard/store/lender.hpp"

namespace akv::softcard {

class Worker;

// Used only on the thread of the I/O queue's worker.
class LocalHost final : private FdHandler {
 public:
  // Sends read-only descriptors of the drives over an authenticated `socket`. Throws std::system_error.
  LocalHost(Worker& worker, Lender& lender, std::shared_ptr<UniqueFd> socket, const nvme::Token& card_proof);
  ~LocalHost() { close(); }
  LocalHost(const LocalHost&) = delete;
  LocalHost& operator=(const LocalHost&) = delete;

  // Calls Borrower::lend(). Returns nullopt once the Unix connection has closed.
  [[nodiscard]] std::optional<nvme::RecordPlace> lend(const nvme::KvKey& key, std::uint32_t max_bytes);

 private:
  void on_events(std::uint32_t events) noexcept override;
  void close() noexcept;

  Worker& worker_;
  std::shared_ptr<UniqueFd> socket_;
  std::optional<Borrower> borrower_;
};

}  // namespace akv::softcard
