// The end of a client's lease: what is still sealed, and when the memory returns.
#include <fcntl.h>
#include <poll.h>

#include <tuple>

#include "gateway/fixtures.hpp"

namespace akv::gateway::test {
namespace {

class GatewayLease : public GatewayBlock {
 protected:
  void SetUp() override {
    client.hello(kArenaBytes, "default", wire::kFeaturePidfd | wire::kFeatureReleaseSocket);
    ASSERT_TRUE(client.release_socket);
    map(client.arena_fd.get(), kArenaBytes);
  }
  bool released() {
    char byte = 0;
    return ::recv(client.release_socket.get(), &byte, 1, MSG_PEEK | MSG_DONTWAIT) == 1;
  }
  void expect_release_after_the_card(const std::function<void()>& end_session) {
    queue().hold = true;
    client.send(request(Opcode::get, 1, 0, kLength, 1));
    client.send(request(Opcode::put, 2, kLength, kLength, 2));
    wait_held(2);
    queue().time_out(0);
    end_session();
    ASSERT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 0; }));
    queue().complete(0);
    harness.run_loop();
    EXPECT_FALSE(released());
    queue().release_late();
    EXPECT_TRUE(harness.run_until([&] { return released(); }));
  }
};

TEST_F(GatewayLease, IsReleasedAfterADisconnect) {
  expect_release_after_the_card([&] { client.disconnect(); });
}

TEST_F(GatewayLease, IsReleasedAfterAProtocolError) {
  expect_release_after_the_card([&] {
    client.send(Bytes(wire::kHeaderBytes));
    EXPECT_TRUE(client.closed());
    client.disconnect();
  });
}

TEST_F(GatewayLease, IsReleasedAfterAChangeOfSecrets) {
  expect_release_after_the_card([&] {
    harness.shared.secrets.replace({{"other", kv::Secret{}}});
    harness.worker.check_session_secrets();
  });
}

// Threat model: a tenant cannot block a gateway worker by passing it a file descriptor.
TEST_F(GatewayLease, ReleaseSocketAcceptsNothing) {
  EXPECT_FALSE(send_descriptors(client.release_socket.get(), {client.arena_fd.get()}, Bytes(1)));
}

TEST(GatewayLeases, AreNotReleasedByAWorkerThatStopsBeforeItsCard) {
  UniqueFd release_socket;
  {
    Harness harness;
    TestClient client(harness);
    client.hello(4096, "default", wire::kFeaturePidfd | wire::kFeatureReleaseSocket);
    release_socket = std::move(client.release_socket);
    harness.queue().hold = true;
    client.send(frame(Opcode::get, Entries().add(key_of(1), 0, 100).body, 1, 1));
    ASSERT_TRUE(harness.run_until([&] { return !harness.queue().held.empty(); }));
  }
  char byte = 0;
  EXPECT_EQ(::recv(release_socket.get(), &byte, 1, MSG_DONTWAIT), 0);
}

TEST(GatewayFence, ComesLastAndHangsUpWithItsLastWriteEnd) {
  constexpr std::uint32_t kFeatures = wire::kFeaturePidfd | wire::kFeatureReleaseSocket | wire::kFeatureFence;
  UniqueFd fence;
  UniqueFd ring;  // stands for a ring that outlives the gateway
  {
    Harness harness;
    TestClient client(harness);
    EXPECT_EQ(client.hello(4096, "default", kFeatures)->number<std::uint32_t>(4),
              wire::kFeatureArena | kFeatures);
    fence = std::move(client.fence);
    ring.reset(::dup(harness.shared.fence.write_end()));
  }
  EXPECT_EQ(::fcntl(fence.get(), F_GETFL) & O_ACCMODE, O_RDONLY);
  pollfd hang_up{.fd = fence.get(), .events = POLLHUP, .revents = 0};
  EXPECT_EQ(::poll(&hang_up, 1, 0), 0);
  ring.reset();
  EXPECT_EQ(::poll(&hang_up, 1, 0), 1);
}

TEST(GatewayFence, NeedsTheUnixSocket) {
  Harness harness;
  TestClient client(harness, false);
  EXPECT_EQ(client.hello(0, "default", wire::kFeatureFence)->number<std::uint32_t>(4), 0U);
}

TEST_F(GatewayLease, RequestsThatOutliveTheirClientInTheSocketReachNoCard) {
  const Bytes frames =
      pipeline({request(Opcode::put, 1, 0, kLength, 1), request(Opcode::get, 2, 0, kLength, 2)});
  ASSERT_EQ(::send(client.fd(), frames.data(), frames.size(), 0), std::ssize(frames));
  client.disconnect();
  ASSERT_TRUE(harness.drain());
  EXPECT_TRUE(queue().submitted.empty());
  EXPECT_EQ(harness.counter(Counter::lost_cancelled), 1U);
}

TEST_F(GatewayLease, DisconnectThatTheWorkerHasNotSeenPreventsTheSeal) {
  queue().hold = true;
  queue().defer_send = true;
  send_many(Opcode::put, 2, kLength);
  wait_held(2);
  client.disconnect();
  fill(0, payload_of(kLength, 2));
  queue().begin_send(0);
  EXPECT_TRUE(queue().held.at(1)->withdrawn());
  ASSERT_TRUE(harness.drain());
  TestClient reader(harness);
  ASSERT_TRUE(reader.hello(0));
  EXPECT_EQ(reader.call(inline_get({0}, kLength, 1))->entry(0), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::stored), 0U);
}

TEST_F(GatewayLease, ReusedMemoryDoesNotReplaceAStoredValue) {
  ASSERT_EQ(store(1, 1), EntryStatus::ok);
  const auto stored = queue().values;
  queue().hold_op = card::IoOp::retrieve;
  client.send(request(Opcode::put, 1, 0, kLength));
  ASSERT_TRUE(harness.run_until([&] { return commands(card::IoOp::retrieve) == 1; }));
  client.disconnect();
  fill(0, payload_of(kLength, 2));
  ASSERT_TRUE(harness.drain());
  EXPECT_EQ(queue().values, stored);
}

// Parameters: the namespace is encrypted, values have fragments, and the first Store fails.
class GatewayAbandonedPut : public testing::TestWithParam<std::tuple<bool, bool, bool>> {
 protected:
  static constexpr std::uint32_t kLength = 10'000;
  static constexpr kv::Secret kSecret{std::byte{1}};

  static void log_in(TestClient& client) {
    Bytes hello = hello_body(kLength);
    wire::Nonce nonce{};
    std::ranges::copy(client.call(frame(Opcode::hello, hello, 0, 1)).value().body, nonce.begin());
    std::ranges::copy(session_mac(kClientLabel, kSecret, {}, nonce, "default"), hello.begin() + 48);
    ASSERT_EQ(client.call(frame(Opcode::hello, hello, 0, 1))->status(), FrameStatus::ok);
  }
  static void write_arena(const TestClient& client, unsigned seed) {
    ASSERT_EQ(::pwrite(client.arena_fd.get(), payload_of(kLength, seed).data(), kLength, 0), kLength);
  }

  // The client disconnects after `steps` rounds of commands. Returns the number of values that it stored.
  static unsigned abandon_after(int steps) {
    auto [encrypted, fragmented, fail_store] = GetParam();
    Limits limits = test_limits();
    limits.card_commands = 1;
    Harness harness(limits, {{"default", kSecret}});
    harness.shared.namespaces.configure({{"default", {.encrypt = encrypted}}});
    harness.route({"C0", "C1"});
    for (ScriptedQueue& queue : harness.cards.queues) {
      queue.hold = true;
      if (fragmented) queue.max_value = 4096 + kv::kEnvelopeBytes;
    }
    TestClient writer(harness);
    log_in(writer);
    write_arena(writer, 1);
    writer.send(
        frame(Opcode::put, Entries().add(key_of(0), 0, kLength).add(key_of(1), 0, kLength).body, 2, 1));
    for (int step = 0; step < steps; ++step) {
      harness.run_loop();
      for (ScriptedQueue& queue : harness.cards.queues) {
        const bool storing = !queue.held.empty() && queue.held.front()->op == card::IoOp::store;
        if (storing && std::exchange(fail_store, false)) queue.fail(0, card::IoStatus::error);
        queue.complete_all();
      }
    }
    // The worker sees the hang-up only after this frame.
    const Bytes unread = cancel_frame(99);
    EXPECT_EQ(::send(writer.fd(), unread.data(), unread.size(), 0), std::ssize(unread));
    writer.disconnect();
    write_arena(writer, 2);
    EXPECT_TRUE(harness.drain());

    TestClient reader(harness);
    log_in(reader);
    unsigned hits = 0;
    for (const unsigned key : {0U, 1U}) {
      const auto reply = reader.call(inline_get({key}, kLength, 1));
      if (reply->entry(0) == EntryStatus::miss) continue;
      EXPECT_TRUE(reply->values() == payload_of(kLength, 1)) << "wrong value after " << steps << " steps";
      ++hits;
    }
    return hits;
  }
};

INSTANTIATE_TEST_SUITE_P(Paths, GatewayAbandonedPut,
                         testing::Combine(testing::Bool(), testing::Bool(), testing::Bool()));

TEST_P(GatewayAbandonedPut, StoresTheOldBytesOrNothingAtEveryStep) {
  for (int steps = 0; abandon_after(steps) != 2; ++steps)
    ASSERT_LT(steps, 100);
}

}  // namespace
}  // namespace akv::gateway::test
