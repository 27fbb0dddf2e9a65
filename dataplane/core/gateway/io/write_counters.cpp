#include "gateway/io/write_counters.hpp"

#include <sodium.h>

#include "base/bytes.hpp"

namespace akv::gateway {

WriteCounters::WriteCounters() : counters_(kCounters) {
  static_assert(sizeof hash_key_ == crypto_shorthash_KEYBYTES);
  randombytes_buf(hash_key_.data(), hash_key_.size());
}

std::uint64_t WriteCounters::hash(const kv::EngineKey& key) const noexcept {
  std::array<std::byte, crypto_shorthash_BYTES> digest;
  crypto_shorthash(reinterpret_cast<unsigned char*>(digest.data()),
                   reinterpret_cast<const unsigned char*>(key.data()), key.size(), hash_key_.data());
  return load_le<std::uint64_t>(digest.data()) & ~std::uint64_t{1};
}

}  // namespace akv::gateway
