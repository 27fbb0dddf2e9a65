// Secrets, hashes and Diffie-Hellman groups of DH-HMAC-CHAP (NVMe Base 2.0, 8.13.5), on OpenSSL.
// Functions throw std::runtime_error if OpenSSL fails.
#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

struct evp_pkey_st;

namespace akv::nvme::dhchap {

using Bytes = std::vector<std::byte>;
using ByteView = std::span<const std::byte>;

enum class Hash : std::uint8_t { none = 0, sha256 = 1, sha384 = 2, sha512 = 3 };
enum class Group : std::uint8_t { none = 0, ffdhe2048, ffdhe3072, ffdhe4096, ffdhe6144, ffdhe8192 };

// Returns 0 for Hash::none and for unknown values.
[[nodiscard]] std::size_t digest_bytes(Hash hash) noexcept;
[[nodiscard]] Bytes digest(Hash hash, ByteView data);
[[nodiscard]] Bytes hmac(Hash hash, ByteView key, ByteView data);
[[nodiscard]] Bytes random_bytes(std::size_t count);
[[nodiscard]] bool equal_in_constant_time(ByteView left, ByteView right) noexcept;
[[nodiscard]] std::string base64(ByteView data);
// Returns the base64 text of a key, followed by its CRC-32.
[[nodiscard]] std::string encode_key(ByteView key);

// A secret in the representation that nvme-cli uses: "DHHC-1:<hash>:<base64 of key and CRC-32>:" (8.13.5.8).
// Error messages never contain any part of the secret.
class Secret {
 public:
  // Throws std::invalid_argument unless `key` has 32, 48 or 64 bytes.
  explicit Secret(Bytes key, Hash transform = Hash::none);
  // Throws std::invalid_argument if `text` is malformed or fails its checksum.
  [[nodiscard]] static Secret parse(std::string_view text);
  // Throws std::invalid_argument if the file is unreadable, malformed or open to other users.
  [[nodiscard]] static Secret load(const std::string& path);

  [[nodiscard]] std::string text() const;
  // Derives an independent key of 32 bytes for `purpose`.
  [[nodiscard]] Bytes derive(std::string_view purpose) const;
  // Derives from this host secret the secret with which a controller proves its identity. Both sides can
  // compute the result, so mutual authentication needs no second file. Gateways and cards of all releases
  // must agree on the derivation.
  [[nodiscard]] Secret derive_controller_secret() const;
  // The HMAC key of the party named `nqn` (8.13.5.7).
  [[nodiscard]] Bytes key_for(std::string_view nqn) const;

 private:
  Bytes key_;
  Hash transform_;
};

// An ephemeral key pair. With Group::none, the public value and the shared secret are empty.
class KeyExchange {
 public:
  // `group` must be one of the enumerators.
  explicit KeyExchange(Group group = Group::none);

  // Returns the public value, big-endian and padded to the length of the group's prime.
  [[nodiscard]] Bytes public_value() const;
  // Returns nullopt if `peer` is not a valid public value of the group.
  [[nodiscard]] std::optional<Bytes> shared_secret(ByteView peer) const;

 private:
  std::shared_ptr<evp_pkey_st> key_;
};

}  // namespace akv::nvme::dhchap
