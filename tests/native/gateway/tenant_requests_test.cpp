// Requests that name a tenant: their frames, their limits and their clears.
#include "gateway/fixtures.hpp"
#include "kv/tenant_names.hpp"

namespace akv::gateway::test {
namespace {

std::string tenant_name(std::size_t number, std::string_view space = "default") {
  return kv::full_name(space, "t" + std::to_string(number));
}

class GatewayTenantRequests : public GatewayTransfer {
 protected:
  Reply look_up(std::string_view tenant) {
    return client.call(for_tenant(keys_frame(Opcode::exists, {1}, 1), tenant)).value();
  }
  bool stores(std::string_view tenant) {
    return client.call(for_tenant(inline_put({1}, 10, 1), tenant))->entry(0) == EntryStatus::ok;
  }
  bool hits(std::string_view tenant) { return look_up(tenant).number<std::uint16_t>(0) == 1; }

  NamespaceTable& table{harness.shared.namespaces};
};

TEST_F(GatewayTenantRequests, InvalidNameIsRefusedWithoutBeingRepeated) {
  for (const std::string& name : {std::string(), std::string("acme:secret"), std::string("a\x1fz"),
                                  std::string(wire::kMaxTenantBytes + 1, 'x')}) {
    const Reply reply = look_up(name);
    EXPECT_EQ(reply.status(), FrameStatus::bad_request);
    EXPECT_EQ(reply.text().find("secret"), std::string::npos);
  }
  for (const Bytes& body : {Bytes(), Bytes{std::byte{'a'}, std::byte{2}}})
    EXPECT_EQ(client.call(frame(Opcode::clear, body, 0, 1, wire::kTenant))->status(),
              FrameStatus::bad_request);
  EXPECT_EQ(harness.counter(Counter::namespace_clears), 0U);
  EXPECT_TRUE(stores(std::string(wire::kMaxTenantBytes, 'x')));
}

TEST_F(GatewayTenantRequests, FullNameHasTheLimitOfANamespace) {
  TestClient other(harness);
  ASSERT_TRUE(other.hello(0, std::string(wire::kMaxNamespaceBytes - 2, 'n')));
  EXPECT_EQ(other.call(for_tenant(inline_put({1}, 10, 1), "a"))->status(), FrameStatus::ok);
  EXPECT_EQ(other.call(for_tenant(inline_put({1}, 10, 1), "ab"))->status(), FrameStatus::bad_request);
}

TEST_F(GatewayTenantRequests, HelloCannotNameATenant) {
  TestClient other(harness);
  EXPECT_EQ(other.hello(0, tenant_name(0))->status(), FrameStatus::bad_request);
  EXPECT_TRUE(other.closed());
}

TEST_F(GatewayTenantRequests, EitherClearAdvancesTheTagOfTheEnvelopes) {
  std::uint8_t previous = table.live_tag(tenant_name(0), {});
  for (const std::string& cleared : {tenant_name(0), std::string("default"), tenant_name(0)}) {
    ASSERT_TRUE(table.clear(cleared));
    queue().values.clear();
    ASSERT_TRUE(stores("t0"));
    const auto tag = std::to_integer<std::uint8_t>(queue().values.begin()->second.at(5));
    EXPECT_EQ(tag, table.live_tag(tenant_name(0), {}));
    EXPECT_EQ(tag, std::exchange(previous, tag) + 1);
  }
  EXPECT_EQ(table.live_tag("default", {}), 1);
}

// Stored blocks depend on this rule, which docs/internals/protocol.md states.
TEST_F(GatewayTenantRequests, CardKeyDependsOnTheFullNameAndOnBothGenerations) {
  const std::string parent(32, 'a');
  const std::string own(32, 'b');
  table.set_shared("", {{"default", parent}, {tenant_name(0), own}}, {});
  ASSERT_TRUE(stores("t0"));
  kv::EngineKey key;
  std::ranges::copy(key_of(1), key.begin());
  const kv::KeyDeriver keys("default\x1ft0", kv::generation_secret({}, parent + '\x1f' + own), kNumDbs);
  EXPECT_TRUE(queue().values.contains(keys.value_key(key)));
}

TEST_F(GatewayTenantRequests, TenantsAreScheduledAsTheirNamespace) {
  const auto group_of = [this](const std::string& name) {
    const KeyspaceSpec spec{.name = name, .generation = "", .num_dbs = kNumDbs, .heap = nullptr};
    return make_keyspace(spec, harness.shared, table.open("default"), std::make_shared<NamespaceCounters>())
        ->group;
  };
  EXPECT_EQ(group_of(tenant_name(0)), group_of("default"));
  EXPECT_NE(group_of(tenant_name(0)), group_of(tenant_name(0, "neighbour")));
}

TEST_F(GatewayTenantRequests, PutThatRunsDuringAClearIsUnreachable) {
  queue().hold = true;
  client.send(for_tenant(inline_put({1}, 10, 1), "t0"));
  wait_held(1);
  ASSERT_TRUE(table.clear(tenant_name(0)));
  queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  EXPECT_FALSE(hits("t0"));
}

TEST_F(GatewayTenantRequests, RefusedClearBlocksOnlyThatTenantUntilAnotherClearReachesIt) {
  ASSERT_TRUE(stores("late") && stores("other"));
  ByNamespace nonces;
  for (std::size_t i = 0; i < NamespaceTable::kMaxPendingTenantClearsPerNamespace; ++i)
    nonces[tenant_name(i)] = "00";
  table.add_pending_clears(nonces);
  EXPECT_EQ(client.call(for_tenant(frame(Opcode::clear, {}, 0, 1), "late"))->status(),
            FrameStatus::tenant_refused);
  EXPECT_EQ(look_up("late").status(), FrameStatus::tenant_refused);
  EXPECT_TRUE(hits("other"));

  EXPECT_TRUE(table.clear(tenant_name(0))) << "it has a record already";
  EXPECT_TRUE(table.clear(tenant_name(0, "neighbour")));
  ASSERT_TRUE(table.clear("default"));
  EXPECT_FALSE(hits("late"));
  EXPECT_TRUE(stores("late"));
}

TEST_F(GatewayTenantRequests, TenantsAndNamespacesHaveSeparateLimitsOnClears) {
  ByNamespace nonces;
  for (std::size_t i = 0; i < NamespaceTable::kMaxPendingTenantClears; ++i)
    nonces[tenant_name(0, std::to_string(i))] = "00";
  for (std::size_t i = 1; i < NamespaceTable::kMaxPendingClears; ++i)
    nonces[std::to_string(i)] = "00";
  table.add_pending_clears(nonces);
  EXPECT_FALSE(table.clear(tenant_name(0)));
  EXPECT_TRUE(table.clear("last"));
  EXPECT_FALSE(table.clear("one too many"));
  table.set_adopted_clears(0, 1);
  EXPECT_TRUE(table.clear(tenant_name(0)));
}

struct GatewayTenantTable : testing::Test {
  std::shared_ptr<Tenant> use(const std::string& name, bool has_secret = false) {
    const auto counters = metrics.counters(std::string(kv::namespace_of(name)), has_secret);
    return tenants.use(name, {.counters = counters, .has_secret = has_secret}, now);
  }
  void fill(const std::string& space) {
    for (std::size_t i = 0; i < TenantTable::kMaxPerNamespace; ++i)
      ASSERT_TRUE(use(tenant_name(i, space)));
  }

  TimePoint now{};
  NamespaceTable namespaces;
  NamespaceMetrics metrics;
  TenantTable tenants{namespaces};
};

TEST_F(GatewayTenantTable, IdleTenantMakesRoomAndLeavesItsCountsToItsNamespace) {
  use(tenant_name(1))->counters->count_copy(7);
  fill("default");
  EXPECT_FALSE(use(tenant_name(5000)));
  now += TenantTable::kIdleTime;
  ASSERT_TRUE(use(tenant_name(0)));
  ASSERT_TRUE(use(tenant_name(5000)));
  const auto listed = tenants.snapshot(metrics);
  EXPECT_EQ(listed.size(), 1 + TenantTable::kMaxPerNamespace);
  EXPECT_FALSE(listed.contains(tenant_name(1)));
  EXPECT_EQ(listed.at("default").counters.at("bytes_copied"), 7U);
}

TEST_F(GatewayTenantTable, TotalIsBoundedButCannotShutOutANamespaceWithASecret) {
  for (std::size_t i = 0; i < TenantTable::kMaxTotal / TenantTable::kMaxPerNamespace; ++i)
    fill(std::to_string(i));
  EXPECT_FALSE(use(tenant_name(0)));
  EXPECT_TRUE(use(tenant_name(0, "trusted"), /*has_secret=*/true));
  const std::size_t listed = tenants.snapshot(metrics).size();
  now += TenantTable::kIdleTime;
  fill("default");
  EXPECT_EQ(tenants.snapshot(metrics).size(), listed);
}

TEST_F(GatewayTenantTable, TenantsTakeNoPlaceOfANamespace) {
  for (std::size_t i = 0; i <= NamespaceTable::kMaxOpened / TenantTable::kMaxPerNamespace; ++i)
    fill(std::to_string(i));
  static_cast<void>(namespaces.open("late"));
  static_cast<void>(metrics.counters("late", false));
  EXPECT_TRUE(tenants.snapshot(metrics).contains("late"));
  const auto opened = namespaces.take_opened();
  EXPECT_TRUE(opened.contains("late"));
  EXPECT_TRUE(opened.contains(tenant_name(0, "0")));
}

}  // namespace
}  // namespace akv::gateway::test
