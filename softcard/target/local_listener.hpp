// Offers local reads to gateways in the card's network namespace, and passes the drives to gateways that have
// authenticated.
#pragma once

#include <sys/socket.h>

#include <map>
#include <memory>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "nvme/local_io.hpp"

namespace akv::softcard {

class Connection;
class Lender;
class Target;

[[nodiscard]] nvme::Token random_token() noexcept;

// Listens on a Unix socket, on the main thread. Any local user can connect, but must present the `host_proof`
// token from Identify, which a host receives only after passing DH-HMAC-CHAP. A card without secrets admits
// only root and the card's own user, who could open the drives anyway.
class LocalListener final : private FdHandler {
 public:
  // Listens only if `lender` supports local reads. Throws std::system_error.
  LocalListener(Target& target, Lender& lender);
  ~LocalListener();
  LocalListener(const LocalListener&) = delete;
  LocalListener& operator=(const LocalListener&) = delete;

  [[nodiscard]] nvme::LocalOffer offer(const Connection& admin) const noexcept;
  // Closes the connections that sent no request within the handshake timeout, and resumes accepting if the
  // listener was paused. Call this periodically.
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
  // Each accepted socket holds a reference, so use_count() - 1 is the number of open sockets.
  std::shared_ptr<void> open_sockets_{std::make_shared<char>()};
  std::map<int, std::unique_ptr<Applicant>> applicants_;
};

}  // namespace akv::softcard
