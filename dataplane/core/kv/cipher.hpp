// Authenticated encryption of values with AES-256-GCM (docs/reference/protocol.md, "Encrypted values").
#pragma once

#include <cstddef>
#include <span>

#include "kv/keys.hpp"

namespace akv::kv {

// Each block has its own AES key, so a value is valid under one engine key only, and random nonces stay far
// from GCM's limit of 2^32 messages per key. Thread-safe.
class ValueCipher {
 public:
  static constexpr std::size_t kNonceBytes = 12;
  static constexpr std::size_t kTagBytes = 16;
  // An encrypted value is the ciphertext, the nonce and the tag.
  static constexpr std::size_t kOverheadBytes = kNonceBytes + kTagBytes;

  explicit ValueCipher(const Secret& secret) noexcept : secret_(secret) {}

  // Returns the name under which a block is stored. An engine key is a hash of the prompt, so it would let a
  // card confirm a guess.
  [[nodiscard]] EngineKey conceal(const EngineKey& key) const;
  // `encrypted` must be kOverheadBytes longer than `plaintext`. Returns false if OpenSSL fails.
  [[nodiscard]] bool encrypt(const EngineKey& key, std::span<const std::byte> plaintext,
                             std::span<std::byte> encrypted) const;
  // Replaces the ciphertext at the front of `value` with its plaintext. Returns false if it is not authentic.
  [[nodiscard]] bool decrypt_in_place(const EngineKey& key, std::span<std::byte> value) const;

 private:
  Secret secret_;
};

}  // namespace akv::kv
