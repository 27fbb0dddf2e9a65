#include "gateway/session/keyspaces.hpp"

#include <optional>
#include <utility>

#include "base/bytes.hpp"
#include "gateway/session/shared_state.hpp"
#include "kv/tenant_names.hpp"

namespace akv::gateway {
namespace {

bool is_current(const KeyspaceSpec& spec, const SharedState& shared) {
  const auto secrets = shared.secrets.current();
  const auto found = secrets->find(kv::namespace_of(spec.name));
  const bool has_same_secret =
      spec.has_secret ? found != secrets->end() && found->second == spec.secret : secrets->empty();
  return has_same_secret && shared.namespaces.key_generation(spec.name) == spec.generation;
}

}  // namespace

std::shared_ptr<const Keyspace> make_keyspace(const KeyspaceSpec& spec, const SharedState& shared,
                                              const std::shared_ptr<Namespace>& space,
                                              const std::shared_ptr<NamespaceCounters>& counters) {
  const bool encrypt = space->policy().encrypt;
  kv::Secret secret = kv::generation_secret(spec.secret, spec.generation);
  // Encrypted values get different card keys, so that a gateway without encryption never reads them as
  // plaintext.
  if (encrypt) secret = kv::derive_secret(secret, "akv-encrypted-1", as_byte_span(spec.name));
  kv::KeyDeriver keys(spec.name, secret, spec.num_dbs);
  const KeyspaceId id = keys.value_key({});
  std::optional<kv::ValueCipher> cipher;
  if (spec.has_secret)
    cipher.emplace(kv::derive_secret(secret, "akv-seal-1", as_byte_span(spec.name)), encrypt);
  // A strong reference would count as a session. Only a namespace without a rate limit can expire.
  const auto admit_copy = [weak = std::weak_ptr(space)](std::uint32_t bytes) {
    const auto alive = weak.lock();
    return alive == nullptr || alive->admit_copy(bytes, monotonic_now());
  };
  return std::make_shared<const Keyspace>(
      Keyspace{.keys = std::move(keys),
               .id = id,
               .namespace_id = kv::namespace_id(spec.name),
               .group = kv::KeyDeriver(kv::namespace_of(spec.name), {}, 1).value_key({}),
               .is_tenant = kv::is_tenant(spec.name),
               .generation_tag = kv::generation_tag(spec.generation, spec.secret, encrypt),
               .cipher = cipher,
               .heap = spec.heap,
               .counters = counters,
               .admit_copy = admit_copy,
               .count_copy = [&own = *counters](std::uint64_t bytes) { own.count_copy(bytes); },
               .count_puts = [&own = *counters](std::span<const Entry> entries) { own.count_puts(entries); },
               .is_current = [spec, &shared] { return is_current(spec, shared); }});
}

}  // namespace akv::gateway
