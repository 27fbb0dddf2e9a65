#include "kv/cipher.hpp"

#include <openssl/crypto.h>
#include <openssl/evp.h>
#include <openssl/rand.h>

#include <algorithm>
#include <memory>

#include "base/bytes.hpp"

namespace akv::kv {
namespace {

constexpr std::size_t kNonceBytes = 12;
constexpr std::size_t kTagBytes = 16;
constexpr std::size_t kCheckOffset = kNonceBytes + kTagBytes;
constexpr std::size_t kCheckBytes = sizeof(Seal) - kCheckOffset;

unsigned char* raw(std::byte* bytes) {
  return reinterpret_cast<unsigned char*>(bytes);
}

const unsigned char* raw(const std::byte* bytes) {
  return reinterpret_cast<const unsigned char*>(bytes);
}

Secret check_of(const Secret& secret, const EngineKey& key, std::size_t length) {
  std::array<std::byte, sizeof key + sizeof(std::uint32_t)> input{};
  std::ranges::copy(key, input.begin());
  store_le(input.data() + sizeof key, static_cast<std::uint32_t>(length));
  return derive_secret(secret, "akv-check-1", input);
}

}  // namespace

// Runs AES-GCM over `input` with the nonce in `fields`. Sealing writes the tag into `fields`, and opening
// verifies that tag. Returns false if OpenSSL fails or the tag is wrong.
bool ValueCipher::run_gcm(Direction direction, const EngineKey& key, std::span<const std::byte> input,
                          std::span<std::byte> output, Seal& fields) const {
  const std::unique_ptr<EVP_CIPHER_CTX, decltype(&EVP_CIPHER_CTX_free)> owner(EVP_CIPHER_CTX_new(),
                                                                              EVP_CIPHER_CTX_free);
  EVP_CIPHER_CTX* const context = owner.get();
  const Secret block_key = derive_secret(secret_, "akv-value-1", key);
  int written = 0;
  if (context == nullptr ||
      EVP_CipherInit_ex(context, EVP_aes_256_gcm(), nullptr, raw(block_key.data()), raw(fields.data()),
                        static_cast<int>(direction)) != 1 ||
      EVP_CipherUpdate(context, encrypts_ ? raw(output.data()) : nullptr, &written, raw(input.data()),
                       static_cast<int>(input.size())) != 1) {
    return false;
  }
  std::array<unsigned char, EVP_MAX_BLOCK_LENGTH> padding{};  // GCM writes none
  const auto finish = [&] { return EVP_CipherFinal_ex(context, padding.data(), &written) == 1; };
  const auto pass_tag = [&](int request) {
    return EVP_CIPHER_CTX_ctrl(context, request, kTagBytes, fields.data() + kNonceBytes) == 1;
  };
  return direction == Direction::seal ? finish() && pass_tag(EVP_CTRL_AEAD_GET_TAG)
                                      : pass_tag(EVP_CTRL_AEAD_SET_TAG) && finish();
}

std::optional<Seal> ValueCipher::seal(const EngineKey& key, std::span<const std::byte> value,
                                      std::span<std::byte> ciphertext) const {
  Seal fields{};
  if (RAND_bytes(raw(fields.data()), kNonceBytes) != 1) return std::nullopt;
  if (!run_gcm(Direction::seal, key, value, ciphertext, fields)) return std::nullopt;
  std::copy_n(check_of(secret_, key, value.size()).begin(), kCheckBytes, fields.begin() + kCheckOffset);
  return fields;
}

bool ValueCipher::is_seal_of(const Seal& stored, const EngineKey& key, std::span<const std::byte> value,
                             std::span<std::byte> ciphertext) const {
  Seal fields = stored;
  return run_gcm(Direction::seal, key, value, ciphertext, fields) &&
         CRYPTO_memcmp(fields.data(), stored.data(), fields.size()) == 0;
}

bool ValueCipher::belongs_to(const Seal& stored, const EngineKey& key, std::size_t length) const {
  return CRYPTO_memcmp(check_of(secret_, key, length).data(), stored.data() + kCheckOffset, kCheckBytes) == 0;
}

bool ValueCipher::open(Seal stored, const EngineKey& key, std::span<std::byte> value) const {
  return run_gcm(Direction::open, key, value, value, stored);
}

}  // namespace akv::kv
