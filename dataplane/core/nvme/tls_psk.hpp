// Pre-shared keys (PSKs) for TLS 1.3, as NVMe TCP Transport 1.0 (3.6.1) and TP 8018 name and derive them.
// Functions throw std::runtime_error if OpenSSL fails.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "nvme/dhchap_crypto.hpp"

namespace akv::nvme {

enum class PskVersion : std::uint8_t {
  v0,  // "NVMe0R01 HOST SUBSYSTEM", the only version that SPDK supports
  v1,  // "NVMe1R01 HOST SUBSYSTEM DIGEST", of TP 8018, where DIGEST depends on the key
};

// The parts of the name under which a host offers its retained PSK for TLS_AES_128_GCM_SHA256.
struct PskIdentity {
  std::string host_nqn;
  std::string subsystem_nqn;
  PskVersion version{PskVersion::v0};

  // Returns nullopt unless `text` is a valid identity for `subsystem_nqn`. The digest is not checked, because
  // the handshake proves the key.
  [[nodiscard]] static std::optional<PskIdentity> parse(std::string_view text,
                                                        std::string_view subsystem_nqn);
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
  explicit ConfiguredPsk(dhchap::Bytes key) noexcept : key_(std::move(key)) {}

  // Returns the key in the interchange format that SPDK and nvme-cli accept: "NVMeTLSkey-1:01:<base64>:".
  [[nodiscard]] std::string text() const;
  // Throws std::invalid_argument if the NQNs are too long for the key derivation.
  [[nodiscard]] HostPsk for_host(const PskIdentity& identity) const;

 private:
  dhchap::Bytes key_;
};

}  // namespace akv::nvme
