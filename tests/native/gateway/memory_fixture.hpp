// The fixture for tests of a gateway with a memory tier.
#pragma once

#include <gtest/gtest.h>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {

// The fixture's own client may change values, and `connector` has promised not to.
class GatewayMemory : public GatewayBlock {
 protected:
  explicit GatewayMemory(bool shares_cards = false) : GatewayBlock(memory_limits(shares_cards)) {}

  static Limits memory_limits(bool shares_cards) {
    Limits limits = test_limits();
    limits.has_memory_tier = true;
    limits.shares_cards = shares_cards;
    limits.refresh_interval = {};
    return limits;
  }
  void SetUp() override {
    GatewayBlock::SetUp();
    ASSERT_TRUE(connector.hello(0, "default", wire::kFeatureImmutableValues));
    memory::Tier& tier = *harness.shared.memory_tier;
    tier.set_capacity(kTierBytes);
    ASSERT_TRUE(harness.run_until([&] { return tier.ready_bytes() == kTierBytes; }));
  }

  bool connector_reads(const Keys& keys) {
    return connector.call(inline_get(keys, kLength, 1))->values() == values_of(keys, kLength);
  }
  // Returns the last byte of a lookup's reply, which has a bit for each key in memory.
  unsigned in_memory(const Keys& keys) {
    return std::to_integer<unsigned>(connector.call(keys_frame(Opcode::exists, keys, 1))->body.back());
  }
  static kv::CardKey card_key(unsigned number) {
    kv::EngineKey key;
    std::ranges::copy(key_of(number), key.begin());
    return kv::KeyDeriver("default", {}, kNumDbs).value_key(key);
  }
  void empty_tier(const Keys& keys) {
    for (const unsigned number : keys)
      harness.shared.memory_tier->invalidate(card_key(number));
  }
  std::uint64_t memory_hits() { return harness.counter(Counter::memory_hits); }

  static constexpr std::uint64_t kTierBytes = 4U << 20U;
  TestClient connector{harness};
};

}  // namespace akv::gateway::test
