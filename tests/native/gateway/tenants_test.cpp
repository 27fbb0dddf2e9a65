// Limits on what one tenant can take from the others, and the end of a tenant's access.
#include "base/crc32c.hpp"
#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

const Secrets kTenants{{"greedy", kv::Secret{std::byte{1}}}, {"modest", kv::Secret{std::byte{2}}}};

Limits tenant_limits() {
  Limits limits = test_limits();
  limits.max_sessions = 8;
  limits.max_keys = 400;
  limits.inline_bytes = 400'000;
  limits.tick = 1ms;
  return limits;
}

struct GatewayWriteRate : testing::Test {
  static constexpr std::uint32_t kBlockBytes = 10'000'000;

  // Returns how many blocks of one prompt are stored.
  int offer(int blocks) {
    int stored = 0;
    while (stored < blocks && limited.admit_write(kBlockBytes, now))
      ++stored;
    return stored;
  }

  TimePoint now{};
  Namespace limited{{.max_write_rate = 16ULL * kBlockBytes, .max_write_burst = 6400ULL * kBlockBytes}, now};
};

TEST_F(GatewayWriteRate, PromptsWithinTheMeanRateAreStoredWhole) {
  for (int prompt = 0; prompt < 100; ++prompt, now += 8s)
    ASSERT_EQ(offer(64), 64);
  for (int prompt = 0; prompt < 100; ++prompt, now += 207s)
    ASSERT_EQ(offer(3300), 3300) << "33 GB";
}

TEST_F(GatewayWriteRate, FloodGetsOnlyTheRateAndWhatWasSavedUp) {
  EXPECT_EQ(offer(100'000), 16 * 60);
  for (int second = 0; second < 1000; ++second) {
    now += 1s;
    ASSERT_EQ(offer(100'000), 16);
  }
  now += 24h;
  EXPECT_EQ(offer(100'000), 6400);
}

class GatewayTenants : public testing::Test {
 protected:
  void TearDown() override {
    harness.worker.close_sessions();
    EXPECT_TRUE(harness.drain());
  }

  static Reply log_in(TestClient& client, const std::string& name, std::uint64_t arena_bytes = 0) {
    Bytes hello = hello_body(arena_bytes, name);
    wire::Nonce nonce{};
    std::ranges::copy(client.call(frame(Opcode::hello, hello, 0, 1)).value().body, nonce.begin());
    std::ranges::copy(session_mac(kClientLabel, kTenants.at(name), {}, nonce, name), hello.begin() + 48);
    return client.call(frame(Opcode::hello, hello, 0, 1)).value();
  }

  Harness harness{tenant_limits(), kTenants, 16 * 4096};
  TestClient greedy{harness};
  TestClient modest{harness};
};

// Threat model: a tenant cannot exhaust the gateway's sessions, arena memory or heap.
TEST_F(GatewayTenants, OneCannotTakeAllArenaMemory) {
  EXPECT_EQ(log_in(greedy, "greedy", ~std::uint64_t{0}).number<std::uint64_t>(8), 12U * 4096);
  TestClient again(harness);
  EXPECT_EQ(log_in(again, "greedy", 4096).number<std::uint64_t>(8), 0U);
  EXPECT_EQ(log_in(modest, "modest", 2 * 4096).number<std::uint64_t>(8), 2U * 4096);
}

// Threat model: a tenant cannot exhaust the gateway's sessions, arena memory or heap.
TEST_F(GatewayTenants, OneCannotTakeAllOfTheHeap) {
  log_in(greedy, "greedy");
  log_in(modest, "modest");
  EXPECT_EQ(greedy.call(inline_put({1}, 350'000, 1))->status(), FrameStatus::busy);
  const Bytes unfinished = inline_put({1}, 290'000, 2);
  greedy.send(std::span(unfinished).first(100));
  ASSERT_TRUE(harness.run_until([&] { return harness.shared.inline_memory->used() != 0; }));
  EXPECT_EQ(modest.call(inline_put({1}, 70'000, 1))->entry(0), EntryStatus::ok);
}

TEST_F(GatewayTenants, PrefixKeysCountAgainstABudget) {
  log_in(greedy, "greedy");
  log_in(modest, "modest");
  harness.queue().hold = true;
  greedy.send(inline_put({1000}, 1, 1, key_range(0, 299)));
  EXPECT_EQ(greedy.call(inline_put({1001}, 1, 2))->status(), FrameStatus::busy);
  harness.queue().hold = false;
  EXPECT_EQ(modest.call(inline_put({1000}, 1, 1, key_range(0, 50)))->entry(0), EntryStatus::ok);
}

// Threat model: a tenant cannot keep a session after its secret is removed.
TEST_F(GatewayTenants, RevocationCancelsOutstandingRequests) {
  log_in(greedy, "greedy");
  log_in(modest, "modest");
  harness.queue().hold = true;
  greedy.send(with_timeout(inline_get({1}, 100, 7), 24h));
  ASSERT_TRUE(harness.run_until([&] { return !harness.queue().held.empty(); }));
  harness.shared.secrets.replace({{"modest", kTenants.at("modest")}});
  harness.worker.check_session_secrets();
  const auto reply = greedy.reply();
  ASSERT_TRUE(reply);
  EXPECT_EQ(reply->entry(0), EntryStatus::miss);
  EXPECT_TRUE(greedy.closed());
  EXPECT_EQ(modest.call(frame(Opcode::stats, {}, 0, 1))->status(), FrameStatus::ok);
}

TEST_F(GatewayTenants, ADrainCopiesOnlyAuthenticValues) {
  log_in(modest, "modest");
  ASSERT_EQ(modest.call(inline_put({1, 2}, 100, 1))->entry(1), EntryStatus::ok);
  Bytes& forged = harness.queue().values.begin()->second;
  kv::Envelope envelope;
  ASSERT_EQ(kv::decode(std::span(forged).first<kv::kEnvelopeBytes>(), envelope), kv::Mismatch::none);
  forged.back() ^= std::byte{1};
  envelope.value_crc = crc32c(std::span(forged).subspan(kv::kEnvelopeBytes));
  std::ranges::copy(kv::encode(envelope), forged.begin());

  const auto routing = make_routing({"C0", "C1"});
  routing->draining = mask_of(0);
  harness.worker.set_routing(routing);
  ASSERT_TRUE(modest.call(keys_frame(Opcode::exists, {1, 2}, 1)));
  ASSERT_TRUE(harness.run_until([&] { return harness.shared.prefix_copies.load() == 0; }));
  EXPECT_EQ(harness.queue(1).values.size(), 1U);
  harness.queue(0).values.clear();
  const auto reply = modest.call(inline_get({1, 2}, 100, 1));
  EXPECT_EQ(reply->values(), payload_of(100, reply->entry(0) == EntryStatus::ok ? 1 : 2));
}

// Values in the arena whose ciphertext does not all fit the heap at once.
class GatewayCiphertext : public GatewayTenants {
 protected:
  static constexpr std::uint32_t kValueBytes = 12 * 4096;
  static constexpr unsigned kRequests = 8;

  void send_puts() {
    harness.shared.namespaces.configure({{"modest", {.encrypt = true}}});
    log_in(modest, "modest", kValueBytes);
    harness.queue().hold = true;
    std::vector<Bytes> frames;
    for (unsigned id = 1; id <= kRequests; ++id)
      frames.push_back(frame(Opcode::put, Entries().add(key_of(id), 0, kValueBytes).body, 1, id));
    modest.send(pipeline(frames));
    ASSERT_TRUE(harness.run_until([&] { return !harness.queue().held.empty(); }));
    harness.run_loop();
  }

  void expect_all_stored() {
    harness.queue().resume();
    for (unsigned i = 0; i < kRequests; ++i)
      EXPECT_EQ(modest.reply().value().entry(0), EntryStatus::ok);
  }
};

TEST_F(GatewayCiphertext, PutsWaitForTheHeap) {
  send_puts();
  EXPECT_LT(harness.queue().held.size(), kRequests);
  expect_all_stored();
}

TEST_F(GatewayCiphertext, AWaitingPutCanBeCancelled) {
  send_puts();
  const Reply reply = modest.call(cancel_frame(kRequests)).value();
  EXPECT_EQ(reply.header.request_id, kRequests);
  EXPECT_EQ(reply.entry(0), EntryStatus::not_stored);
}

TEST_F(GatewayCiphertext, FragmentedValuesAreEncryptedOneAtATime) {
  harness.queue().max_value = 4096 + 64;
  send_puts();
  harness.queue().depth = 5;
  harness.queue().complete_all();  // the comparisons
  harness.run_loop();
  EXPECT_EQ(harness.shared.inline_memory->used(), kValueBytes);
  expect_all_stored();
}

TEST(GatewayComparisons, CountAgainstTheCardsWindow) {
  Limits limits = test_limits();
  limits.card_bytes = 600'000;
  Harness harness(limits);
  harness.queue().max_value = 4096 + 64;  // A fragmented PUT begins with the comparison.
  harness.queue().hold = true;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(400'000));
  Entries entries;
  for (unsigned i = 0; i < 100; ++i)
    entries.add(key_of(1), 0, 400'000);
  client.send(frame(Opcode::put, entries.body, entries.count, 1));
  harness.run_loop();
  EXPECT_EQ(harness.queue().held.size(), 6U);
  client.disconnect();
  EXPECT_TRUE(harness.drain());
}

}  // namespace
}  // namespace akv::gateway::test
