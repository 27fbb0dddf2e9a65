#include "nvme/tls_psk.hpp"

#include <stdexcept>

#include "base/bytes.hpp"

namespace akv::nvme {
namespace {

constexpr std::string_view kPrefixV0 = "NVMe0R01 ";
constexpr std::string_view kPrefixV1 = "NVMe1R01 ";
// An identity of version 0 is the context of an HKDF label, whose length must fit into one byte.
constexpr std::size_t kMaxIdentityBytes = 255;
constexpr dhchap::Hash kPskHash = dhchap::Hash::sha256;

// HKDF-Extract without a salt, followed by HKDF-Expand-Label (RFC 8446, 7.1). The result is as long as the
// hash, so each of the two steps is a single HMAC (RFC 5869, 2.2 and 2.3).
dhchap::Bytes derive_psk(dhchap::ByteView key, std::string_view label, std::string_view context) {
  const std::size_t length = dhchap::digest_bytes(kPskHash);
  const dhchap::Bytes extracted = dhchap::hmac(kPskHash, dhchap::Bytes(length), key);
  const std::string full_label = "tls13 " + std::string(label);
  std::string info{'\0', static_cast<char>(length)};
  info += static_cast<char>(full_label.size());
  info += full_label;
  info += static_cast<char>(context.size());
  info += context;
  info += '\1';  // the number of the first output block
  return dhchap::hmac(kPskHash, extracted, as_byte_span(info));
}

}  // namespace

std::optional<PskIdentity> PskIdentity::parse(std::string_view text, std::string_view subsystem_nqn) {
  const PskVersion version = text.starts_with(kPrefixV1) ? PskVersion::v1 : PskVersion::v0;
  if (version == PskVersion::v0 && !text.starts_with(kPrefixV0)) return std::nullopt;
  text.remove_prefix(kPrefixV0.size());
  if (version == PskVersion::v1) text = text.substr(0, text.rfind(' '));
  if (kPrefixV0.size() + text.size() > kMaxIdentityBytes) return std::nullopt;
  const std::string suffix = " " + std::string(subsystem_nqn);
  if (!text.ends_with(suffix)) return std::nullopt;
  text.remove_suffix(suffix.size());
  return PskIdentity{std::string(text), std::string(subsystem_nqn), version};
}

ConfiguredPsk::ConfiguredPsk(const dhchap::Secret& host_secret) : key_(host_secret.derive("akv tls psk")) {}

std::string ConfiguredPsk::text() const {
  return "NVMeTLSkey-1:01:" + dhchap::encode_key(key_) + ":";
}

HostPsk ConfiguredPsk::for_host(const PskIdentity& identity) const {
  const std::string nqns = identity.host_nqn + " " + identity.subsystem_nqn;
  const std::string name_v0 = std::string(kPrefixV0) + nqns;
  if (name_v0.size() > kMaxIdentityBytes) {
    throw std::invalid_argument("the card's NQN is too long for TLS; shorten it by " +
                                std::to_string(name_v0.size() - kMaxIdentityBytes) + " bytes");
  }
  const dhchap::Bytes retained = derive_psk(key_, "HostNQN", identity.host_nqn);
  if (identity.version == PskVersion::v0)
    return {.identity = name_v0, .key = derive_psk(retained, "nvme-tls-psk", name_v0)};
  const std::string message = nqns + " NVMe-over-Fabrics";
  const std::string digest = dhchap::base64(dhchap::hmac(kPskHash, retained, as_byte_span(message)));
  return {.identity = std::string(kPrefixV1) + nqns + " " + digest,
          .key = derive_psk(retained, "nvme-tls-psk", "01 " + digest)};
}

}  // namespace akv::nvme
