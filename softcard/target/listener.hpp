// Listeners accept connections at one address and hand them to the target.
#pragma once

#include <memory>

#include "base/address.hpp"

namespace akv::softcard {

class Target;

// Listens until it is destroyed.
class Listener {
 public:
  virtual ~Listener() = default;
  // Returns the bound address and port.
  [[nodiscard]] virtual Address address() const = 0;
};

// Both functions throw std::runtime_error if the address cannot be bound.
[[nodiscard]] std::unique_ptr<Listener> make_tcp_listener(Target& target, const Address& address);
[[nodiscard]] std::unique_ptr<Listener> make_rdma_listener(Target& target, const Address& address);

}  // namespace akv::softcard
