// The card's end of the Unix connection of one I/O queue that reads the drives itself.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "nvme/local_reads.hpp"
#include "softcard/store/lender.hpp"

namespace akv::softcard {

class Worker;

// Belongs to the queue's worker.
class LocalReader final : private FdHandler {
 public:
  // Passes the drives to an authenticated `socket`. Throws std::system_error.
  LocalReader(Worker& worker, Lender& lender, std::shared_ptr<UniqueFd> socket,
              const nvme::Token& card_proof);
  ~LocalReader() { close(); }
  LocalReader(const LocalReader&) = delete;
  LocalReader& operator=(const LocalReader&) = delete;

  // As in Borrower. Returns nullopt once the host has closed the connection.
  [[nodiscard]] std::optional<nvme::RecordPlace> lend(const nvme::KvKey& key, std::uint32_t max_bytes);

 private:
  void on_events(std::uint32_t events) noexcept override;
  void close() noexcept;

  Worker& worker_;
  std::shared_ptr<UniqueFd> socket_;
  std::optional<Borrower> borrower_;
};

}  // namespace akv::softcard
