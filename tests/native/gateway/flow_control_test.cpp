// Limits on one session's use of memory and worker time.
#include <gtest/gtest.h>
#include <sys/socket.h>

#include "gateway/harness.hpp"

namespace akv::gateway::test {
namespace {

constexpr std::size_t kReadBytes = std::size_t{64} << 10U;  // size of one socket read in the gateway

Bytes repeat_to_fill_one_read(const Bytes& request) {
  Bytes bytes;
  while (bytes.size() + request.size() <= kReadBytes)
    append(bytes, request);
  return bytes;
}

// Sends many copies of a request without reading replies. Returns their number.
std::size_t flood(Harness& harness, TestClient& client, const Bytes& request) {
  const Bytes many = repeat_to_fill_one_read(request);
  EXPECT_EQ(::send(client.fd(), many.data(), many.size(), MSG_NOSIGNAL), static_cast<long>(many.size()));
  harness.run_loop(100);
  return many.size() / request.size();
}

// Reads without running the gateway. Returns the number of bytes received.
std::size_t drain_socket(TestClient& client) {
  std::size_t before = 0;
  do {
    before = client.received.size();
    client.receive();
  } while (client.received.size() != before);
  return before;
}

TEST(GatewayFlowControl, UnreadRepliesPauseTheSession) {
  Harness harness;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  const std::size_t count = flood(harness, client, frame(Opcode::stats, {}, 0, 1));
  ASSERT_EQ(count, 2048U);
  const std::size_t in_socket = drain_socket(client);
  harness.shared.counters[0].add(Counter::puts);  // distinguishes replies built from now on
  std::size_t queued_bytes = 0;
  std::size_t reply_bytes = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const auto reply = client.reply();
    ASSERT_TRUE(reply) << i << " of " << count;
    reply_bytes = wire::kHeaderBytes + reply->body.size();
    if (reply->text().find("\"puts\":0") != std::string::npos) queued_bytes += reply_bytes;
  }
  EXPECT_GT(queued_bytes, harness.shared.limits.max_output);
  EXPECT_LE(queued_bytes - in_socket, harness.shared.limits.max_output + reply_bytes);
  EXPECT_EQ(client.call(frame(Opcode::stats, {}, 0, 2))->header.request_id, 2U);
}

TEST(GatewayFlowControl, UnreadErrorsPauseTheSession) {
  Limits limits = test_limits();
  limits.max_output = 16U << 10U;
  Harness harness(limits);
  TestClient client(harness, true, 4096);
  ASSERT_TRUE(client.hello(0));
  const Bytes request = frame(static_cast<Opcode>(0x7FFF), {}, 0, 1);
  const std::size_t reply_bytes = wire::kHeaderBytes + client.call(request)->body.size();
  const std::size_t count = flood(harness, client, request);
  const std::size_t queued_bytes = reply_bytes * (harness.counter(Counter::bad_requests) - 1);
  EXPECT_LE(queued_bytes - drain_socket(client), limits.max_output + reply_bytes);
  for (std::size_t i = 0; i < count; ++i)
    ASSERT_TRUE(client.reply()) << i << " of " << count;
}

// Threat model: a tenant cannot starve other tenants with a flood of frames or a large restore.
TEST(GatewayFlowControl, FloodDoesNotStarveOtherSessions) {
  Harness harness;
  TestClient flooder(harness);
  TestClient other(harness);
  ASSERT_TRUE(flooder.hello(0));
  ASSERT_TRUE(other.hello(0));
  const Bytes requests = repeat_to_fill_one_read(frame(static_cast<Opcode>(0x7FFF), {}, 0, 1));
  ASSERT_EQ(::send(flooder.fd(), requests.data(), requests.size(), MSG_NOSIGNAL),
            static_cast<long>(requests.size()));
  ASSERT_EQ(other.call(frame(Opcode::exists, {}, 0, 1))->status(), FrameStatus::bad_request);
  EXPECT_LT(harness.counter(Counter::bad_requests), 1000U);
  EXPECT_TRUE(harness.run_until([&] { return harness.counter(Counter::bad_requests) == 2049; }));
}

TEST(GatewayFlowControl, InlineGetMemoryIsLimitedPerSession) {
  Limits limits = test_limits();
  limits.inline_bytes = 4U << 20U;
  limits.session_inline_bytes = 1U << 20U;
  Harness harness(limits);
  TestClient greedy(harness, false, 4096);
  TestClient other(harness);
  ASSERT_TRUE(greedy.hello(0));
  ASSERT_TRUE(other.hello(0));
  ASSERT_EQ(greedy.call(inline_put({1}, 100'000, 1))->entry(0), wire::EntryStatus::ok);
  const auto entries = Entries().add(key_of(1), 0, 1U << 20U, wire::kRegionInline);
  for (std::uint64_t id = 1; id <= 8; ++id)
    greedy.send(frame(Opcode::get, entries.body, 1, id));
  harness.run_loop(20);
  // One request may overshoot the limit.
  EXPECT_EQ(harness.shared.inline_memory->used(), 2U << 20U);
  EXPECT_EQ(other.call(inline_put({2}, 200'000, 1))->status(), FrameStatus::ok);
  for (std::uint64_t id = 1; id <= 8; ++id) {
    const auto reply = greedy.reply();
    ASSERT_TRUE(reply) << id;
    EXPECT_EQ(reply->header.request_id, id);
    EXPECT_EQ(reply->entry(0), wire::EntryStatus::ok);
  }
  EXPECT_EQ(harness.shared.inline_memory->used(), 0U);
}

TEST(GatewayFlowControl, InlinePutsWaitForMemory) {
  Limits limits = test_limits();
  limits.inline_bytes = 4U << 20U;
  limits.session_inline_bytes = 1U << 20U;
  Harness harness(limits);
  harness.queue().hold = true;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  Bytes bytes;
  for (unsigned key = 1; key <= 16; ++key)
    append(bytes, inline_put({key}, 500'000, key));
  std::span<const std::byte> unsent(bytes);
  unsigned replies = 0;
  ASSERT_TRUE(harness.run_until([&] {
    const ssize_t sent = ::send(client.fd(), unsent.data(), unsent.size(), MSG_NOSIGNAL);
    if (sent > 0) return unsent = unsent.subspan(static_cast<std::size_t>(sent)), false;
    EXPECT_LE(harness.shared.inline_memory->used(), 2U << 20U);
    harness.run_loop();
    if (!harness.queue().held.empty()) harness.queue().complete(0);
    client.receive();
    return unsent.empty() && harness.queue().held.empty();
  }));
  while (replies < 16) {
    harness.queue().resume();
    const auto reply = client.reply();
    ASSERT_TRUE(reply);
    EXPECT_EQ(reply->entry(0), wire::EntryStatus::ok);
    ++replies;
  }
}

TEST(GatewayFlowControl, SlowReaderIsDisconnected) {
  Limits limits = test_limits();
  limits.write_timeout = 400ms;
  limits.tick = 5ms;
  Harness harness(limits);
  TestClient slow(harness, true, 4096);
  ASSERT_TRUE(slow.hello(0));
  static_cast<void>(flood(harness, slow, frame(Opcode::stats, {}, 0, 1)));
  auto next_read = Clock::now();
  std::byte bytes[65'536];
  EXPECT_TRUE(harness.run_until([&] {
    if (Clock::now() < next_read) return harness.counter(Counter::sessions_stalled) == 1;
    next_read = Clock::now() + limits.write_timeout / 8;
    static_cast<void>(::recv(slow.fd(), bytes, sizeof bytes, 0));
    return false;
  }));
}

// A large reply pauses the session for longer than frame_timeout while half a PUT frame is buffered.
TEST(GatewayFlowControl, FrameTimeoutExcludesPausedTime) {
  Limits limits = test_limits();
  limits.frame_timeout = 600ms;
  limits.max_output = 16U << 10U;
  limits.tick = 1ms;
  Harness harness(limits);
  TestClient client(harness, true, 4096);
  ASSERT_TRUE(client.hello(0));
  ASSERT_EQ(client.call(inline_put({1}, 300'000, 1))->entry(0), wire::EntryStatus::ok);
  harness.queue().hold = true;
  client.send(inline_get({1}, 300'000, 2));
  ASSERT_TRUE(harness.run_until([&] { return !harness.queue().held.empty(); }));
  const Bytes put = inline_put({2}, 150'000, 3);
  client.send(std::span(put).first(80'000));
  harness.queue().resume();
  harness.run_loop();
  const auto paused = Clock::now();
  harness.run_until([&] { return Clock::now() > paused + limits.frame_timeout + 10 * limits.tick; });
  ASSERT_TRUE(client.reply());
  const auto resumed = Clock::now();
  harness.run_until([&] { return Clock::now() > resumed + 10 * limits.tick; });
  client.send(std::span(put).subspan(80'000));
  EXPECT_TRUE(harness.run_until([&] { return harness.queue().values.size() == 2; }));
  EXPECT_EQ(harness.counter(Counter::protocol_errors), 0U);
}

}  // namespace
}  // namespace akv::gateway::test
