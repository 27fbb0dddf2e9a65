#include "transport/queue_pair.hpp"

#include "transport/authenticating_queue_pair.hpp"
#include "transport/rdma_queue_pair.hpp"
#include "transport/tcp_queue_pair.hpp"

namespace akv::transport {
namespace {

// Version 0 comes first, because every release of the software card accepts it, and so does SPDK.
std::vector<nvme::HostPsk> tls_keys(const Authentication& authentication) {
  const nvme::ConfiguredPsk configured(nvme::dhchap::Secret::parse(authentication.host_secret));
  std::vector<nvme::HostPsk> keys;
  nvme::PskIdentity identity = authentication.psk_identity;
  for (const auto version : {nvme::PskVersion::v0, nvme::PskVersion::v1}) {
    identity.version = version;
    keys.push_back(configured.for_host(identity));
  }
  return keys;
}

std::shared_ptr<QueuePair> make_transport(Reactor& reactor, const QueuePairConfig& config,
                                          QueuePairListener& listener) {
  if (config.address.transport() == Transport::rdma) return make_rdma_queue_pair(reactor, config, listener);
  return make_tcp_queue_pair(
      reactor,
      {.address = config.address,
       .connect_timeout = config.connect_timeout,
       .depth = config.depth,
       .in_capsule_bytes = config.in_capsule_bytes,
       .header_digest = config.header_digest,
       .data_digest = config.data_digest,
       .psks = config.tls ? tls_keys(config.authentication) : std::vector<nvme::HostPsk>{}},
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
