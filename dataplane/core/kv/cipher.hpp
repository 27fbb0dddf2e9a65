// Authentication and encryption of values with AES-256-GCM (docs/internals/protocol.md, "Sealed values").
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "kv/keys.hpp"

namespace akv::kv {

// GCM's nonce and tag, followed by a keyed hash of the engine key and the value's length. The seal replaces
// the engine key in the envelope.
using Seal = std::array<std::byte, 32>;

// Seals and opens the values of one namespace. Each block has its own AES key, so a value is valid under one
// engine key only, and random nonces stay far from GCM's limit of 2^32 messages per key. Without encryption
// the value is GCM's associated data (GMAC). Thread-safe.
class ValueCipher {
 public:
  ValueCipher(const Secret& secret, bool encrypts) noexcept : secret_(secret), encrypts_(encrypts) {}

  [[nodiscard]] bool encrypts() const noexcept { return encrypts_; }
  // Seals `value` under a new nonce. `ciphertext` has the same length, and is written only if encrypts().
  // Returns nullopt if OpenSSL fails.
  [[nodiscard]] std::optional<Seal> seal(const EngineKey& key, std::span<const std::byte> value,
                                         std::span<std::byte> ciphertext) const;
  // Returns true if `stored` is a seal of `value`. The check reuses the nonce of `stored`, so `ciphertext` is
  // scratch space and must never be sent.
  [[nodiscard]] bool is_seal_of(const Seal& stored, const EngineKey& key, std::span<const std::byte> value,
                                std::span<std::byte> ciphertext) const;
  // Returns true if `stored` was made for this key and length. Needs no payload.
  [[nodiscard]] bool belongs_to(const Seal& stored, const EngineKey& key, std::size_t length) const;
  // Verifies a value, and decrypts it in place if encrypts(). Returns false if it is not authentic.
  // `value` may then be overwritten, and must not be used.
  [[nodiscard]] bool open(Seal stored, const EngineKey& key, std::span<std::byte> value) const;

 private:
  enum class Direction : std::uint8_t { open = 0, seal = 1 };

  [[nodiscard]] bool run_gcm(Direction direction, const EngineKey& key, std::span<const std::byte> input,
                             std::span<std::byte> output, Seal& fields) const;

  Secret secret_;
  bool encrypts_;
};

}  // namespace akv::kv
