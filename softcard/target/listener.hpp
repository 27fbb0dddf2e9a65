// Listeners accept connections at one endpoint and hand them to the target.
#pragma once

#include <memory>

#include "softcard/transport/address.hpp"

namespace akv::softcard {

class Target;

// Listens until it is destroyed.
class Listener {
 public:
  virtual ~Listener() = default;
  // Returns the bound address and port.
  [[nodiscard]] virtual Endpoint endpoint() const = 0;
};

// Both throw std::runtime_error if the endpoint cannot be bound.
[[nodiscard]] std::unique_ptr<Listener> make_tcp_listener(Target& target, const Endpoint& endpoint);
[[nodiscard]] std::unique_ptr<Listener> make_rdma_listener(Target& target, const Endpoint& endpoint);

}  // namespace akv::softcard
