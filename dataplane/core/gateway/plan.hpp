// The slot plan that the dataplane serves (protos/akv/v1/plan.proto).
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include "card/card_set.hpp"
#include "gateway/placement/policy.hpp"

namespace akv::gateway {

struct SlotAssignment {
  Slot slot{0};
  bool routable{false};
  card::CardSpec card;
  bool draining{false};

  bool operator==(const SlotAssignment&) const = default;
};

// ApplyPlan has validated the fields (dataplane/plans.py).
struct Plan {
  std::string cluster_uuid;
  std::uint64_t sequence{0};
  std::uint32_t num_dbs{1};
  std::string fingerprint;
  std::vector<SlotAssignment> slots;  // ascending by slot

  bool operator==(const Plan&) const = default;
};

// Throws std::invalid_argument unless `plan.fingerprint` is the hash of the plan's slots and key layout.
void check_fingerprint(const Plan& plan);

[[nodiscard]] Routing routing_of(const Plan& plan, const std::vector<std::string>& own_cards);

}  // namespace akv::gateway
