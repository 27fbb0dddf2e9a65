#include "gateway/protocol/handshake.hpp"

#include <sodium.h>

#include <algorithm>
#include <array>
#include <utility>

#include "base/bytes.hpp"

namespace akv::gateway {
namespace {

const unsigned char* raw(const std::byte* bytes) {
  return reinterpret_cast<const unsigned char*>(bytes);
}

HelloOutcome refused(wire::FrameStatus status, std::string text) {
  HelloOutcome outcome;
  outcome.status = status;
  outcome.text = std::move(text);
  return outcome;
}

std::optional<std::string> reason_to_refuse(const wire::Hello& hello) {
  const bool shares_version = hello.common_version() >= std::max(hello.version_min, wire::kOldestVersion);
  if (shares_version && serves(Release::own(), hello.release)) return std::nullopt;
  const std::string gateway = Release::own().text();
  const std::string client = hello.release.code == 0 ? "of no stated release" : "akv " + hello.release.text();
  const bool is_too_old = hello.version_max < wire::kOldestVersion;
  return "the client is " + client + " (wire version " + std::to_string(hello.version_max) +
         ") and the gateway is akv " + gateway + " (wire version " + std::to_string(wire::kVersion) +
         "), which serves only its own and earlier releases; " +
         (is_too_old ? "" : "upgrade the gateway, or ") + "use the client of akv " + gateway;
}

}  // namespace

wire::Mac session_mac(std::string_view label, const kv::Secret& secret, const wire::Nonce& client_nonce,
                      const wire::Nonce& server_nonce, std::string_view namespace_name) {
  std::array<std::byte, 2> length;
  store_le(length.data(), static_cast<std::uint16_t>(namespace_name.size()));
  crypto_auth_hmacsha256_state state;
  crypto_auth_hmacsha256_init(&state, raw(secret.data()), secret.size());
  const auto update = [&state](std::span<const std::byte> bytes) {
    crypto_auth_hmacsha256_update(&state, raw(bytes.data()), bytes.size());
  };
  update(as_byte_span(label));
  update(client_nonce);
  update(server_nonce);
  update(length);
  update(as_byte_span(namespace_name));
  wire::Mac mac;
  crypto_auth_hmacsha256_final(&state, reinterpret_cast<unsigned char*>(mac.data()));
  return mac;
}

wire::Nonce random_nonce() {
  wire::Nonce nonce;
  randombytes_buf(nonce.data(), nonce.size());
  return nonce;
}

HelloOutcome Handshake::receive(const wire::Hello& hello) {
  if (auto reason = reason_to_refuse(hello))
    return refused(wire::FrameStatus::unsupported, *std::move(reason));
  if (secrets_.empty()) return {};
  const auto secret = secrets_.find(hello.namespace_name);
  if (secret == secrets_.end()) {
    return refused(wire::FrameStatus::auth_failed,
                   "the namespace has no secret at this gateway; add it to namespace_secrets");
  }
  return challenge_ ? check(hello, secret->second) : challenge(hello);
}

HelloOutcome Handshake::challenge(const wire::Hello& hello) {
  if (!hello.mac_is_zero()) {
    return refused(wire::FrameStatus::auth_failed, "the first HELLO must have a zero MAC");
  }
  challenge_ = Challenge{hello.client_nonce, nonce_(), hello.namespace_name};
  HelloOutcome outcome;
  outcome.status = wire::FrameStatus::auth_required;
  outcome.server_nonce = challenge_->server_nonce;
  return outcome;
}

HelloOutcome Handshake::check(const wire::Hello& hello, const kv::Secret& secret) const {
  const auto& [client_nonce, server_nonce, namespace_name] = *challenge_;
  const wire::Mac expected = session_mac(kClientLabel, secret, client_nonce, server_nonce, namespace_name);
  const bool valid = hello.client_nonce == client_nonce && hello.namespace_name == namespace_name &&
                     sodium_memcmp(expected.data(), hello.mac.data(), expected.size()) == 0;
  if (!valid) return refused(wire::FrameStatus::auth_failed, "wrong MAC; check the namespace's secret");
  HelloOutcome outcome;
  outcome.server_mac = session_mac(kServerLabel, secret, client_nonce, server_nonce, namespace_name);
  outcome.secret = secret;
  return outcome;
}

}  // namespace akv::gateway
