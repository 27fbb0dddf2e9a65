// Pre-shared keys (PSKs) for TLS 1.3, as NVMe TCP Transport 1.0 (3.6.1) names and derives them.
// Functions throw std::runtime_error if OpenSSL fails.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "nvme/dhchap_crypto.hpp"

namespace akv::nvme {

// The name under which a host offers its retained PSK for TLS_AES_128_GCM_SHA256: "NVMe0R01 HOST SUBSYSTEM".
// This is version 0 of the identity, the only one that SPDK supports.
struct PskIdentity {
  std::string host_nqn;
  std::string subsystem_nqn;

  // Returns nullopt unless `text` is a valid identity for `subsystem_nqn`.
  [[nodiscard]] static std::optional<PskIdentity> parse(std::string_view text,
                                                        std::string_view subsystem_nqn);
  // Throws std::invalid_argument if the NQNs are too long for the key derivation.
  [[nodiscard]] std::string text() const;
};

// The specification's "TLS PSK": the key for the handshakes between one host and one subsystem.
struct HostPsk {
  std::string identity;
  dhchap::Bytes key;
};

// The specification's "configured PSK": the key that an administrator would install on hosts and subsystems.
class ConfiguredPsk {
 public:
  // Derives the key from a DH-HMAC-CHAP host secret, so that TLS needs no second secret. Gateways and cards
  // of all releases must agree on the derivation.
  explicit ConfiguredPsk(const dhchap::Secret& host_secret);

  // Returns the key in the interchange format that SPDK and nvme-cli accept: "NVMeTLSkey-1:01:<base64>:".
  [[nodiscard]] std::string text() const;
  // Throws std::invalid_argument like PskIdentity::text().
  [[nodiscard]] HostPsk for_host(const PskIdentity& identity) const;

 private:
  dhchap::Bytes key_;
};

}  // namespace akv::nvme
