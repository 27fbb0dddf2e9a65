#include "kv/cipher.hpp"

#include <openssl/evp.h>
#include <openssl/rand.h>

#include <memory>

namespace akv::kv {
namespace {

enum class Direction : std::uint8_t { decrypt = 0, encrypt = 1 };

// Runs GCM from `input` into the front of `value`, whose trailer has the nonce and receives or has the tag.
bool run_gcm(Direction direction, const Secret& key, std::span<const std::byte> input,
             std::span<std::byte> value) {
  auto* const output = reinterpret_cast<unsigned char*>(value.data());
  unsigned char* const nonce = output + input.size();
  unsigned char* const tag = nonce + ValueCipher::kNonceBytes;
  const bool encrypting = direction == Direction::encrypt;
  const std::unique_ptr<EVP_CIPHER_CTX, decltype(&EVP_CIPHER_CTX_free)> owner(EVP_CIPHER_CTX_new(),
                                                                              EVP_CIPHER_CTX_free);
  EVP_CIPHER_CTX* const context = owner.get();
  if (context == nullptr || (encrypting && RAND_bytes(nonce, ValueCipher::kNonceBytes) != 1)) return false;

  int written = 0;
  if (EVP_CipherInit_ex(context, EVP_aes_256_gcm(), nullptr,
                        reinterpret_cast<const unsigned char*>(key.data()), nonce,
                        static_cast<int>(direction)) != 1 ||
      EVP_CipherUpdate(context, output, &written, reinterpret_cast<const unsigned char*>(input.data()),
                       static_cast<int>(input.size())) != 1) {
    return false;
  }
  const auto finish = [&] { return EVP_CipherFinal_ex(context, output + written, &written) == 1; };
  const auto pass_tag = [&](int request) {
    return EVP_CIPHER_CTX_ctrl(context, request, ValueCipher::kTagBytes, tag) == 1;
  };
  return encrypting ? finish() && pass_tag(EVP_CTRL_AEAD_GET_TAG)
                    : pass_tag(EVP_CTRL_AEAD_SET_TAG) && finish();
}

Secret block_key(const Secret& secret, const EngineKey& key) {
  return derive_secret(secret, "akv-value-1", key);
}

}  // namespace

EngineKey ValueCipher::conceal(const EngineKey& key) const {
  return derive_secret(secret_, "akv-name-1", key);
}

bool ValueCipher::encrypt(const EngineKey& key, std::span<const std::byte> plaintext,
                          std::span<std::byte> encrypted) const {
  return run_gcm(Direction::encrypt, block_key(secret_, key), plaintext, encrypted);
}

bool ValueCipher::decrypt_in_place(const EngineKey& key, std::span<std::byte> value) const {
  return value.size() > kOverheadBytes && run_gcm(Direction::decrypt, block_key(secret_, key),
                                                  value.first(value.size() - kOverheadBytes), value);
}

}  // namespace akv::kv
