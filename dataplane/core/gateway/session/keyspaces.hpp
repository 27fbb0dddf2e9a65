// Builds the Keyspace of a namespace or of a tenant (docs/internals/protocol.md, "Values on a card").
#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "arena/budget.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/session/namespaces.hpp"
#include "gateway/session/request_metrics.hpp"
#include "kv/keys.hpp"

namespace akv::gateway {

struct SharedState;

// A Keyspace can be reused for as long as these values stay the same.
struct KeyspaceSpec {
  std::string name;        // of a namespace, or a tenant's full name
  std::string generation;  // see NamespaceTable::key_generation()
  kv::Secret secret{};     // of the namespace
  bool has_secret{false};
  std::uint32_t num_dbs{0};
  std::shared_ptr<arena::Budget> heap;

  bool operator==(const KeyspaceSpec&) const = default;
};

// `space` is the namespace, whose policy and write rate limit also apply to its tenants.
[[nodiscard]] std::shared_ptr<const Keyspace> make_keyspace(
    const KeyspaceSpec& spec, const SharedState& shared, const std::shared_ptr<Namespace>& space,
    const std::shared_ptr<NamespaceCounters>& counters);

}  // namespace akv::gateway
