// Derivation of card keys and of the slot plan fingerprint.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <string_view>

namespace akv::kv {

inline constexpr std::uint32_t kLayoutVersion = 1;

using EngineKey = std::array<std::byte, 32>;
using CardKey = std::array<std::byte, 16>;
using Secret = std::array<std::byte, 32>;

// Initializes libsodium. Call it before anything else in this file. Throws std::runtime_error.
void init_crypto();

// Partition of a card's key space that a block belongs to, 0 .. num_dbs - 1. Requires num_dbs >= 1.
[[nodiscard]] std::uint32_t db_index(const EngineKey& key, std::uint32_t num_dbs) noexcept;

// A 32-bit hash of the namespace, stored in envelopes. It is not secret.
[[nodiscard]] std::uint32_t namespace_id(std::string_view name);

// Keyed BLAKE2b-256 over `label` and `input`. Different labels give independent results.
[[nodiscard]] Secret derive_secret(const Secret& secret, std::string_view label,
                                   std::span<const std::byte> input);

// Derives the secret for the card keys of one generation of a namespace. Returns `secret` unchanged for the
// empty generation.
[[nodiscard]] Secret generation_secret(const Secret& secret, std::string_view generation);

// Returns the generation after a clear, as 32 hex digits. controlplane/model/generations.py must compute the
// same result.
[[nodiscard]] std::string next_generation(std::string_view previous, std::string_view nonce);

// Returns the 7 bits with which an envelope tells the values of a namespace's generations and secrets apart
// (docs/internals/protocol.md, "Values on a card"). `secret` has 32 zero bytes if the namespace has none.
[[nodiscard]] std::uint8_t generation_tag(std::string_view generation, const Secret& secret, bool encrypt);

// Returns 32 random hex digits, for which next_generation(shared, nonce) has the tag that follows the tag of
// `replaced`. A tag thus returns only after 128 clears.
[[nodiscard]] std::string random_nonce(std::string_view shared, std::string_view replaced);

// Derives the card keys of one namespace (docs/internals/protocol.md, "Values on a card"). Thread-safe.
class KeyDeriver {
 public:
  // For a namespace without a secret, pass 32 zero bytes. The card keys then differ from those of other
  // namespaces, but anyone can compute them. Throws std::invalid_argument if `num_dbs` is 0.
  KeyDeriver(std::string_view name, const Secret& secret, std::uint32_t num_dbs);
  ~KeyDeriver();
  KeyDeriver(KeyDeriver&&) noexcept;
  KeyDeriver& operator=(KeyDeriver&&) noexcept;

  // Key of an unfragmented value, or of fragment 0.
  [[nodiscard]] CardKey value_key(const EngineKey& key) const;
  // Key of fragment `index` (1 .. count - 1) of a value of `total` bytes. The key depends on the CRC, so that
  // concurrent writers of different values do not overwrite each other's fragments.
  [[nodiscard]] CardKey fragment_key(const EngineKey& key, std::uint32_t index, std::uint32_t count,
                                     std::uint32_t total, std::uint32_t value_crc) const;

 private:
  struct Prefix;
  std::unique_ptr<Prefix> value_prefix_;
  std::unique_ptr<Prefix> fragment_prefix_;
  std::uint32_t num_dbs_;
};

struct PlannedCard {
  std::uint8_t slot;
  std::string_view serial;
};

// Returns 16 hex digits of a BLAKE2b-128 hash. The input is "akv-plan-1\0", the layout version (u32) and
// num_dbs (u32), followed by each card's slot (u8), serial length (u16) and serial. `cards` must be in
// ascending order of slot. Throws std::invalid_argument if a serial exceeds 65,535 bytes.
[[nodiscard]] std::string plan_fingerprint(std::uint32_t num_dbs, std::span<const PlannedCard> cards);

}  // namespace akv::kv
