// Offers a card's drives to the hosts in its own network namespace, and admits those that have authenticated.
#pragma once

#include <sys/socket.h>

#include <map>
#include <memory>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "nvme/local_reads.hpp"

namespace akv::softcard {

class Connection;
class Lender;
class Target;

// Returns true if `address` belongs to this network namespace.
[[nodiscard]] bool is_local_address(const sockaddr* address) noexcept;
[[nodiscard]] nvme::Token random_token() noexcept;

// Runs on the main thread. Any local user can connect, but the proof in Identify reaches only a host that has
// passed DH-HMAC-CHAP. A card without secrets admits only users who could open its drives anyway.
class LocalListener final : private FdHandler {
 public:
  // Listens only if `lender` lends. Throws std::system_error.
  LocalListener(Target& target, Lender& lender);
  ~LocalListener();
  LocalListener(const LocalListener&) = delete;
  LocalListener& operator=(const LocalListener&) = delete;

  [[nodiscard]] nvme::ReadOffer offer(const Connection& admin) const noexcept;
  // Closes the connections that have stayed silent, and accepts again if it had to pause. Call it
  // periodically.
  void check_deadlines(TimePoint now);

 private:
  class Applicant;

  void on_events(std::uint32_t events) noexcept override;
  void admit(std::shared_ptr<UniqueFd> socket);

  Target& target_;
  Lender& lender_;
  const nvme::Token name_{random_token()};
  UniqueFd socket_;
  bool paused_{false};
  std::shared_ptr<void> open_sockets_{std::make_shared<char>()};  // each accepted one holds a reference
  std::map<int, std::unique_ptr<Applicant>> applicants_;
};

}  // namespace akv::softcard
