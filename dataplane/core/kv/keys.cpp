#include "kv/keys.hpp"

#include <sodium.h>

#include <charconv>
#include <initializer_list>
#include <limits>
#include <stdexcept>

#include "base/bytes.hpp"
#include "kv/tenant_names.hpp"

namespace akv::kv {
namespace {

using Hash = crypto_generichash_blake2b_state;

constexpr unsigned kTags = 128;

const unsigned char* sodium_input(const std::byte* bytes) {
  return reinterpret_cast<const unsigned char*>(bytes);
}

void update(Hash& hash, std::span<const std::byte> bytes) {
  crypto_generichash_blake2b_update(&hash, sodium_input(bytes.data()), bytes.size());
}

template <std::unsigned_integral T>
void update_number(Hash& hash, T value) {
  std::array<std::byte, sizeof(T)> bytes;
  store_le(bytes.data(), value);
  update(hash, bytes);
}

void update_field(Hash& hash, std::span<const std::byte> bytes) {
  update_number(hash, static_cast<std::uint32_t>(bytes.size()));
  update(hash, bytes);
}

void update_u32_field(Hash& hash, std::uint32_t value) {
  update_number(hash, std::uint32_t{sizeof value});
  update_number(hash, value);
}

CardKey finish(Hash& hash) {
  CardKey digest;
  crypto_generichash_blake2b_final(&hash, reinterpret_cast<unsigned char*>(digest.data()), digest.size());
  return digest;
}

Hash unkeyed() {
  Hash hash;
  crypto_generichash_blake2b_init(&hash, nullptr, 0, sizeof(CardKey));
  return hash;
}

std::string to_hex(const CardKey& bytes) {
  std::array<char, 2 * sizeof bytes + 1> text;
  return sodium_bin2hex(text.data(), text.size(), sodium_input(bytes.data()), bytes.size());
}

// Returns the first byte of a generation, or 0 for the empty generation.
unsigned first_byte(std::string_view generation) noexcept {
  const std::string_view digits = generation.substr(0, 2);
  unsigned byte = 0;
  std::from_chars(digits.data(), digits.data() + digits.size(), byte, 16);
  return byte;
}

}  // namespace

// The hash state after hashing the fields that all keys of a namespace share.
struct KeyDeriver::Prefix {
  Prefix(std::string_view label, std::string_view name, const Secret& secret, std::uint32_t num_dbs) {
    crypto_generichash_blake2b_init(&hash, sodium_input(secret.data()), secret.size(), sizeof(CardKey));
    update_field(hash, as_byte_span(label));
    update_u32_field(hash, kLayoutVersion);
    update_field(hash, as_byte_span(name));
    update_u32_field(hash, num_dbs);
  }
  Prefix(const Prefix&) = delete;
  Prefix& operator=(const Prefix&) = delete;
  // Erases the hash state, because it contains the secret.
  ~Prefix() { sodium_memzero(&hash, sizeof hash); }

  Hash hash;
};

void init_crypto() {
  if (sodium_init() < 0) throw std::runtime_error("cannot initialize libsodium");
}

std::uint32_t db_index(const EngineKey& key, std::uint32_t num_dbs) noexcept {
  return load_le<std::uint32_t>(key.data()) % num_dbs;
}

std::uint32_t namespace_id(std::string_view name) {
  Hash hash = unkeyed();
  update(hash, as_byte_span({"akv-ns-1\0", 9}));
  update(hash, as_byte_span(name));
  return load_le<std::uint32_t>(finish(hash).data());
}

Secret derive_secret(const Secret& secret, std::string_view label, std::span<const std::byte> input) {
  Secret derived;
  Hash hash;
  crypto_generichash_blake2b_init(&hash, sodium_input(secret.data()), secret.size(), derived.size());
  update_field(hash, as_byte_span(label));
  update_field(hash, input);
  crypto_generichash_blake2b_final(&hash, reinterpret_cast<unsigned char*>(derived.data()), derived.size());
  return derived;
}

Secret generation_secret(const Secret& secret, std::string_view generation) {
  return generation.empty() ? secret : derive_secret(secret, "akv-generation-1", as_byte_span(generation));
}

std::string next_generation(std::string_view previous, std::string_view nonce) {
  Hash hash = unkeyed();
  update_field(hash, as_byte_span(previous));
  update(hash, as_byte_span(nonce));
  return to_hex(finish(hash));
}

std::uint8_t generation_tag(std::string_view generation, const Secret& secret, bool encrypt) {
  unsigned offset = 0;
  if (secret != Secret{}) {
    // The offset is never 0, so that adding a secret always changes the tag.
    const unsigned hash = load_le<std::uint16_t>(derive_secret(secret, "akv-tag-1", {}).data());
    offset = 1 + (hash + (encrypt ? 1 : 0)) % (kTags - 1);
  }
  // A tenant's tag must change with either of its two generations.
  if (const std::size_t separator = generation.find(kTenantSeparator); separator != std::string_view::npos)
    offset += first_byte(generation.substr(separator + 1));
  return static_cast<std::uint8_t>((first_byte(generation) + offset) % kTags);
}

std::string random_nonce(std::string_view shared, std::string_view replaced) {
  CardKey bytes;
  randombytes_buf(bytes.data(), bytes.size());
  const unsigned wanted = (first_byte(replaced) + 1) % kTags;
  while (first_byte(next_generation(shared, to_hex(bytes))) % kTags != wanted)
    sodium_increment(reinterpret_cast<unsigned char*>(bytes.data()), bytes.size());
  return to_hex(bytes);
}

KeyDeriver::KeyDeriver(std::string_view name, const Secret& secret, std::uint32_t num_dbs)
    : value_prefix_(std::make_unique<Prefix>("akv-key-1", name, secret, num_dbs)),
      fragment_prefix_(std::make_unique<Prefix>("akv-segment-1", name, secret, num_dbs)),
      num_dbs_(num_dbs) {
  if (num_dbs == 0) throw std::invalid_argument("num_dbs must be at least 1");
}

KeyDeriver::~KeyDeriver() = default;
KeyDeriver::KeyDeriver(KeyDeriver&&) noexcept = default;
KeyDeriver& KeyDeriver::operator=(KeyDeriver&&) noexcept = default;

CardKey KeyDeriver::value_key(const EngineKey& key) const {
  Hash hash = value_prefix_->hash;
  update_u32_field(hash, db_index(key, num_dbs_));
  update_field(hash, key);
  return finish(hash);
}

CardKey KeyDeriver::fragment_key(const EngineKey& key, std::uint32_t index, std::uint32_t count,
                                 std::uint32_t total, std::uint32_t value_crc) const {
  Hash hash = fragment_prefix_->hash;
  update_u32_field(hash, db_index(key, num_dbs_));
  update_field(hash, key);
  for (const std::uint32_t field : {index, count, total, value_crc})
    update_u32_field(hash, field);
  return finish(hash);
}

std::string plan_fingerprint(std::uint32_t num_dbs, std::span<const PlannedCard> cards) {
  Hash hash = unkeyed();
  update(hash, as_byte_span({"akv-plan-1\0", 11}));
  update_number(hash, kLayoutVersion);
  update_number(hash, num_dbs);
  for (const PlannedCard& card : cards) {
    if (card.serial.size() > std::numeric_limits<std::uint16_t>::max()) {
      throw std::invalid_argument("a serial number has at most 65,535 bytes");
    }
    update_number(hash, card.slot);
    update_number(hash, static_cast<std::uint16_t>(card.serial.size()));
    update(hash, as_byte_span(card.serial));
  }
  return to_hex(finish(hash)).substr(0, 16);
}

}  // namespace akv::kv
