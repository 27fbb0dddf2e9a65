#include "transport/queue_pair.hpp"

#include "transport/authenticating_queue_pair.hpp"
#include "transport/rdma_queue_pair.hpp"
#include "transport/tcp_queue_pair.hpp"

namespace akv::transport {
namespace {

std::shared_ptr<QueuePair> make_transport(Reactor& reactor, const QueuePairConfig& config,
                                          QueuePairListener& listener) {
  if (config.address.transport() == Transport::rdma) return make_rdma_queue_pair(reactor, config, listener);
  std::optional<nvme::HostPsk> psk;
  if (config.tls) {
    const auto secret = nvme::dhchap::Secret::parse(config.authentication.host_secret);
    psk = nvme::ConfiguredPsk(secret).for_host(config.authentication.psk_identity);
  }
  return make_tcp_queue_pair(reactor,
                             {.address = config.address,
                              .connect_timeout = config.connect_timeout,
                              .depth = config.depth,
                              .in_capsule_bytes = config.in_capsule_bytes,
                              .header_digest = config.header_digest,
                              .data_digest = config.data_digest,
                              .psk = psk},
                             listener);
}

}  // namespace

std::shared_ptr<QueuePair> make_queue_pair(Reactor& reactor, const QueuePairConfig& config,
                                           QueuePairListener& listener) {
  const auto transport = [&](QueuePairListener& above) { return make_transport(reactor, config, above); };
  return config.authentication.host_secret.empty()
             ? transport(listener)
             : make_authenticating_queue_pair(config, listener, transport);
}

}  // namespace akv::transport
