#include "nvme/dhchap_crypto.hpp"

#include <isa-l/crc.h>
#include <openssl/core_names.h>
#include <openssl/dh.h>
#include <openssl/err.h>
#include <openssl/evp.h>
#include <openssl/hmac.h>
#include <openssl/rand.h>
#include <sys/stat.h>

#include <array>
#include <cerrno>
#include <fstream>
#include <iomanip>
#include <stdexcept>
#include <system_error>
#include <utility>

#include "base/bytes.hpp"

namespace akv::nvme::dhchap {
namespace {

constexpr std::string_view kSecretPrefix = "DHHC-1:0";
constexpr std::size_t kBase64Offset = kSecretPrefix.size() + 2;
constexpr std::size_t kMaxSecretText = 128;
constexpr std::size_t kCrcBytes = 4;
constexpr std::array kGroupNames{"", "ffdhe2048", "ffdhe3072", "ffdhe4096", "ffdhe6144", "ffdhe8192"};

using KeyContext = std::unique_ptr<EVP_PKEY_CTX, decltype(&EVP_PKEY_CTX_free)>;

const unsigned char* input(ByteView bytes) noexcept {
  return reinterpret_cast<const unsigned char*>(bytes.data());
}

unsigned char* output(Bytes& bytes) noexcept {
  return reinterpret_cast<unsigned char*>(bytes.data());
}

void require(bool succeeded, const char* operation) {
  if (!succeeded) throw std::runtime_error(std::string("OpenSSL: ") + operation + " failed");
}

const EVP_MD* algorithm(Hash hash) noexcept {
  switch (hash) {
    case Hash::sha256:
      return EVP_sha256();
    case Hash::sha384:
      return EVP_sha384();
    case Hash::sha512:
      return EVP_sha512();
    default:
      return nullptr;
  }
}

}  // namespace

std::size_t digest_bytes(Hash hash) noexcept {
  return algorithm(hash) != nullptr ? static_cast<std::size_t>(EVP_MD_get_size(algorithm(hash))) : 0;
}

Bytes digest(Hash hash, ByteView data) {
  Bytes result(digest_bytes(hash));
  require(EVP_Digest(data.data(), data.size(), output(result), nullptr, algorithm(hash), nullptr) == 1,
          "digest");
  return result;
}

Bytes hmac(Hash hash, ByteView key, ByteView data) {
  Bytes result(digest_bytes(hash));
  require(HMAC(algorithm(hash), key.data(), static_cast<int>(key.size()), input(data), data.size(),
               output(result), nullptr) != nullptr,
          "HMAC");
  return result;
}

Bytes random_bytes(std::size_t count) {
  Bytes result(count);
  require(RAND_bytes(output(result), static_cast<int>(count)) == 1, "random number generation");
  return result;
}

bool equal_in_constant_time(ByteView left, ByteView right) noexcept {
  return left.size() == right.size() && CRYPTO_memcmp(left.data(), right.data(), left.size()) == 0;
}

std::string base64(ByteView data) {
  Bytes encoded((data.size() + 2) / 3 * 4 + 1);
  EVP_EncodeBlock(output(encoded), input(data), static_cast<int>(data.size()));
  return reinterpret_cast<const char*>(encoded.data());
}

std::string encode_key(ByteView key) {
  Bytes checked(key.begin(), key.end());
  checked.resize(key.size() + kCrcBytes);
  store_le(checked.data() + key.size(), crc32_gzip_refl(0, input(key), key.size()));
  return base64(checked);
}

Secret::Secret(Bytes key, Hash transform) : key_(std::move(key)), transform_(transform) {
  if (key_.size() != 32 && key_.size() != 48 && key_.size() != 64)
    throw std::invalid_argument("the key has " + std::to_string(key_.size()) + " bytes, not 32, 48 or 64");
}

Secret Secret::parse(std::string_view text) {
  const bool framed =
      text.starts_with(kSecretPrefix) && text.size() > kBase64Offset && text.size() <= kMaxSecretText;
  if (!framed || text[kSecretPrefix.size()] < '0' || text[kSecretPrefix.size()] > '3')
    throw std::invalid_argument("the secret does not have the form DHHC-1:0N:BASE64:");
  const std::string_view encoded = text.substr(kBase64Offset, text.size() - kBase64Offset - 1);
  Bytes key(kMaxSecretText);
  const int length =
      EVP_DecodeBlock(output(key), input(as_byte_span(encoded)), static_cast<int>(encoded.size()));
  if (length < 0) throw std::invalid_argument("the secret is not valid base64");
  // A key's length is a multiple of 16 bytes, so rounding down removes the CRC and the base64 padding.
  key.resize(static_cast<std::size_t>(length) / 16 * 16);
  Secret secret(std::move(key), static_cast<Hash>(text[kSecretPrefix.size()] - '0'));
  if (secret.text() != text) throw std::invalid_argument("the secret does not match its checksum");
  return secret;
}

Secret Secret::load(const std::string& path) {
  std::ifstream file(path);
  struct stat status{};
  if (!file || ::stat(path.c_str(), &status) != 0)
    throw std::invalid_argument("cannot read " + path + ": " + std::generic_category().message(errno));
  // A group-readable file is allowed, because files in a Kubernetes Secret volume are group-readable.
  if ((status.st_mode & (S_IWGRP | S_IRWXO)) != 0)
    throw std::invalid_argument(path + " is open to other users; chmod 600 it");
  std::string text;
  constexpr std::string_view byte_order_mark = "\xEF\xBB\xBF";
  file >> std::setw(kMaxSecretText + byte_order_mark.size()) >> text;
  if (text.starts_with(byte_order_mark)) text.erase(0, byte_order_mark.size());
  if (text.find('\0') != std::string::npos)
    throw std::invalid_argument(path + " is not UTF-8 text; save it as UTF-8");
  try {
    return parse(text);
  } catch (const std::invalid_argument& error) {
    throw std::invalid_argument(path + ": " + error.what() + "; create one with `akv-nvme gen-dhchap-key`");
  }
}

std::string Secret::text() const {
  return std::string(kSecretPrefix) + std::to_string(static_cast<int>(transform_)) + ":" + encode_key(key_) +
         ":";
}

Bytes Secret::derive(std::string_view purpose) const {
  return hmac(Hash::sha256, key_, as_byte_span(purpose));
}

Secret Secret::derive_controller_secret() const {
  return Secret(derive("akv controller secret"));
}

Bytes Secret::key_for(std::string_view nqn) const {
  if (transform_ == Hash::none) return key_;
  return hmac(transform_, key_, as_byte_span(std::string(nqn) + "NVMe-over-Fabrics"));
}

KeyExchange::KeyExchange(Group group) {
  if (group == Group::none) return;
  const KeyContext context(EVP_PKEY_CTX_new_from_name(nullptr, "DH", nullptr), EVP_PKEY_CTX_free);
  EVP_PKEY* key = nullptr;
  require(
      context != nullptr && EVP_PKEY_keygen_init(context.get()) == 1 &&
          EVP_PKEY_CTX_set_group_name(context.get(), kGroupNames.at(static_cast<std::size_t>(group))) == 1 &&
          EVP_PKEY_generate(context.get(), &key) == 1,
      "key generation");
  key_.reset(key, EVP_PKEY_free);
}

Bytes KeyExchange::public_value() const {
  if (key_ == nullptr) return {};
  Bytes value(static_cast<std::size_t>(EVP_PKEY_get_size(key_.get())));
  require(EVP_PKEY_get_octet_string_param(key_.get(), OSSL_PKEY_PARAM_ENCODED_PUBLIC_KEY, output(value),
                                          value.size(), nullptr) == 1,
          "key export");
  return value;
}

std::optional<Bytes> KeyExchange::shared_secret(ByteView peer) const {
  if (key_ == nullptr) return peer.empty() ? std::optional(Bytes{}) : std::nullopt;
  const std::shared_ptr<EVP_PKEY> peer_key(EVP_PKEY_new(), EVP_PKEY_free);
  const KeyContext context(EVP_PKEY_CTX_new(key_.get(), nullptr), EVP_PKEY_CTX_free);
  require(peer_key != nullptr && context != nullptr &&
              EVP_PKEY_copy_parameters(peer_key.get(), key_.get()) == 1 &&
              EVP_PKEY_derive_init(context.get()) == 1 && EVP_PKEY_CTX_set_dh_pad(context.get(), 1) == 1,
          "key agreement");
  auto length = static_cast<std::size_t>(EVP_PKEY_get_size(key_.get()));
  Bytes secret(length);
  // OpenSSL rejects the values outside 2 .. p - 2. With a safe prime and an ephemeral key that is enough
  // (RFC 7919, 5.1), so the slow subgroup check is skipped.
  if (peer.size() == length && EVP_PKEY_set1_encoded_public_key(peer_key.get(), input(peer), length) == 1 &&
      EVP_PKEY_derive_set_peer_ex(context.get(), peer_key.get(), 0) == 1 &&
      EVP_PKEY_derive(context.get(), output(secret), &length) == 1) {
    return secret;
  }
  ERR_clear_error();
  return std::nullopt;
}

}  // namespace akv::nvme::dhchap
