// Session life cycle, request validation and credits.
#include <fcntl.h>
#include <gtest/gtest.h>
#include <poll.h>
#include <sys/mman.h>

#include <fstream>

#include "gateway/harness.hpp"
#include "vectors.hpp"

namespace akv::gateway::test {
namespace {

constexpr auto kInline = wire::kRegionInline;

TEST(GatewaySession, ConversationsMatchVectors) {
  const auto vectors = akv::test::read_vectors("protocol.json");
  ASSERT_FALSE(vectors["conversations"].empty());
  for (const auto& conversation : vectors["conversations"]) {
    Harness harness;
    TestClient client(harness);
    for (const auto& step : conversation["steps"]) {
      SCOPED_TRACE(conversation["name"].get<std::string>() + ": " + step["name"].get<std::string>());
      const Bytes expected = akv::test::from_hex(step["expect"]);
      const Bytes request = akv::test::from_hex(step["send"]);
      const std::string card = step.value("card", "");
      if (card == "hangs") harness.queue().hold = true;
      if (step.contains("descriptor_bytes")) {
        const UniqueFd file(::memfd_create("vector", MFD_CLOEXEC));
        ASSERT_EQ(::ftruncate(file.get(), step["descriptor_bytes"].get<off_t>()), 0);
        client.send_with_descriptors({file.get()}, request);
      } else {
        client.send(request);
      }
      if (card == "resumes") harness.queue().resume();
      harness.run_until([&] { return !client.receive() || client.received.size() >= expected.size(); });
      EXPECT_EQ(client.received, expected);
      client.received.clear();
    }
  }
}

TEST(GatewaySession, StatsMatchVectors) {
  const Bytes request = akv::test::from_hex(akv::test::read_vectors("protocol.json")["stats"]);
  Harness harness;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  const auto reply = client.call(request);
  ASSERT_TRUE(reply);
  EXPECT_EQ(reply->status(), FrameStatus::ok);
  EXPECT_EQ(reply->header.opcode, static_cast<std::uint16_t>(Opcode::stats) | wire::kReply);
  EXPECT_EQ(reply->header.count, 0U);
  EXPECT_EQ(reply->header.request_id, 9U);
  const auto counters = nlohmann::json::parse(
      std::string_view(reinterpret_cast<const char*>(reply->body.data()), reply->body.size()));
  ASSERT_FALSE(counters.empty());
  for (const auto& [name, value] : counters.items())
    EXPECT_TRUE(value.is_number_unsigned()) << name;
}

TEST(GatewaySession, ArenaDescriptorArrivesWithTheFirstByte) {
  Harness harness;
  TestClient client(harness);
  const auto welcome = client.hello(3 * 4096 - 1);
  ASSERT_TRUE(welcome);
  EXPECT_EQ(client.fd_offset, 0U);
  EXPECT_EQ(welcome->number<std::uint64_t>(8), 3U * 4096);
  struct stat info{};
  ASSERT_EQ(::fstat(client.arena_fd.get(), &info), 0);
  EXPECT_EQ(info.st_size, 3 * 4096);
  EXPECT_EQ(::fcntl(client.arena_fd.get(), F_GET_SEALS), F_SEAL_GROW | F_SEAL_SHRINK | F_SEAL_SEAL);
}

TEST(GatewaySession, ArenaIsReducedWhenMemoryRunsOut) {
  Harness harness({}, {}, 10 * 4096);
  {
    TestClient first(harness);
    EXPECT_EQ(first.hello(8 * 4096)->number<std::uint64_t>(8), 8U * 4096);
    TestClient second(harness);
    EXPECT_EQ(second.hello(~std::uint64_t{0})->number<std::uint64_t>(8), 2U * 4096);
    TestClient third(harness);
    const auto welcome = third.hello(4096);
    EXPECT_EQ(welcome->number<std::uint64_t>(8), 0U);
    EXPECT_EQ(welcome->number<std::uint32_t>(4), 0U);
    EXPECT_FALSE(third.arena_fd);
  }
  EXPECT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 0; }));
  EXPECT_EQ(harness.shared.arena->used(), 0U);
}

TEST(GatewaySession, NoDescriptorsOverTcp) {
  Harness harness;
  TestClient client(harness, false);
  EXPECT_EQ(client.hello(4096, "default", wire::kFeaturePidfd)->number<std::uint64_t>(8), 0U);
  EXPECT_FALSE(client.arena_fd);
}

struct BadRequest {
  const char* name;
  Bytes frame;
  FrameStatus status;
};

std::vector<BadRequest> bad_requests() {
  const Bytes key = key_of(1);
  const auto transfer = [](Opcode opcode, const Entries& entries, std::uint32_t count) {
    return frame(opcode, entries.body, count, 9);
  };
  return {
      {"count 0", frame(Opcode::exists, {}, 0, 9), FrameStatus::bad_request},
      {"count above max_batch", frame(Opcode::exists, Bytes(32 * 4097), 4097, 9), FrameStatus::bad_request},
      {"count far above the body", frame(Opcode::get, Bytes(48), 0xFFFFFFFF, 9), FrameStatus::bad_request},
      {"truncated keys", frame(Opcode::remove, Bytes(63), 2, 9), FrameStatus::bad_request},
      {"trailing bytes", frame(Opcode::exists, Bytes(65), 2, 9), FrameStatus::bad_request},
      {"unknown EXISTS status", frame(Opcode::exists, key, 1, 9, 4), FrameStatus::bad_request},
      {"EXISTS without its anchor", frame(Opcode::exists, key, 1, 9, wire::kAnchored),
       FrameStatus::bad_request},
      {"PUT without its anchor", with_status(inline_put({1}, 1, 9), wire::kAnchored),
       FrameStatus::bad_request},
      {"unknown PUT status", with_status(inline_put({1}, 1, 9), 1), FrameStatus::bad_request},
      {"truncated ANCHOR", with_prefix_count(frame(Opcode::anchor, key, 1, 9), 1), FrameStatus::bad_request},
      {"a status in DELETE", frame(Opcode::remove, key, 1, 9, 1), FrameStatus::bad_request},
      {"CANCEL with a body", frame(Opcode::cancel, Bytes(1), 0, 9), FrameStatus::bad_request},
      {"truncated REPORT", frame(Opcode::report, Bytes(23), 0, 9), FrameStatus::bad_request},
      {"prefix in a GET", with_prefix_count(inline_get({1}, 1, 9), 1), FrameStatus::bad_request},
      {"truncated prefix", with_prefix_count(inline_put({1}, 1, 9, {2}), 2), FrameStatus::bad_request},
      {"prefix above the limit", inline_put({1}, 1, 9, Keys(wire::kMaxPrefix + 1)), FrameStatus::bad_request},
      {"truncated entry", transfer(Opcode::get, Entries().add(key, 0, 1), 2), FrameStatus::bad_request},
      {"length 0", transfer(Opcode::put, Entries().add(key, 0, 0), 1), FrameStatus::bad_request},
      {"unknown region", transfer(Opcode::get, Entries().add(key, 0, 1, 5), 1), FrameStatus::bad_request},
      {"unknown flag", transfer(Opcode::get, Entries().add(key, 64, 1, 0, 2), 1), FrameStatus::bad_request},
      {"headroom before the arena", transfer(Opcode::get, Entries().add(key, 0, 1, 0, 1), 1),
       FrameStatus::bad_request},
      {"mixed regions", transfer(Opcode::get, Entries().add(key, 0, 1).add(key, 0, 1, kInline), 2),
       FrameStatus::bad_request},
      {"truncated inline value", transfer(Opcode::put, Entries().add(key, 0, 5, kInline), 1),
       FrameStatus::bad_request},
      {"payload in a shared PUT", frame(Opcode::put, Bytes(49), 1, 9), FrameStatus::bad_request},
      {"inline reply above max_frame",
       transfer(Opcode::get, Entries().add(key, 0, 256U << 20U, kInline).add(key, 0, 256U << 20U, kInline),
                2),
       FrameStatus::bad_request},
      {"STATS with a body", frame(Opcode::stats, Bytes(1), 0, 9), FrameStatus::bad_request},
      {"a second HELLO", frame(Opcode::hello, hello_body(0), 0, 9), FrameStatus::bad_request},
      {"unknown opcode", frame(static_cast<Opcode>(0x7FFF), {}, 0, 9), FrameStatus::unsupported},
      {"opcode 0", frame(static_cast<Opcode>(0), {}, 0, 9), FrameStatus::unsupported},
  };
}

TEST(GatewaySession, BadRequestLeavesSessionUsable) {
  Harness harness;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(4096));
  for (const auto& [name, bytes, status] : bad_requests()) {
    SCOPED_TRACE(name);
    const auto reply = client.call(bytes);
    ASSERT_TRUE(reply);
    EXPECT_EQ(reply->header.opcode, wire::kErrorOpcode);
    EXPECT_EQ(reply->status(), status);
    EXPECT_EQ(reply->header.request_id, 9U);
    EXPECT_FALSE(reply->body.empty());
  }
  EXPECT_EQ(client.call(frame(Opcode::stats, {}, 0, 10))->status(), FrameStatus::ok);
  EXPECT_EQ(harness.counter(Counter::bad_requests), bad_requests().size());
}

TEST(GatewaySession, FramingErrorClosesSession) {
  Bytes magic = frame(Opcode::stats, {}, 0, 3);
  magic[1] = {};
  Bytes huge = frame(Opcode::put, {}, 1, 3);
  store_le(huge.data() + 4, std::uint32_t{0xFFFFFFF0});
  const Bytes reply = frame(static_cast<Opcode>(0x8005), {}, 0, 3);
  for (const Bytes& bytes : {magic, huge, reply}) {
    Harness harness;
    TestClient client(harness);
    ASSERT_TRUE(client.hello(0));
    const auto error = client.call(bytes);
    ASSERT_TRUE(error);
    EXPECT_EQ(error->header.opcode, wire::kErrorOpcode);
    EXPECT_TRUE(client.closed());
    client.disconnect();
    EXPECT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 0; }));
    EXPECT_EQ(harness.counter(Counter::protocol_errors), 1U);
  }
}

TEST(GatewaySession, FirstFrameMustBeASmallHello) {
  Harness harness;
  TestClient early(harness);
  EXPECT_EQ(early.call(frame(Opcode::stats, {}, 0, 5))->header.opcode, wire::kErrorOpcode);
  EXPECT_TRUE(early.closed());
  TestClient large(harness);
  EXPECT_EQ(large.call(frame(Opcode::hello, Bytes(5000), 0, 5))->header.opcode, wire::kErrorOpcode);
  EXPECT_TRUE(large.closed());
}

TEST(GatewaySession, ErrorIsDeliveredDespiteUnreadInput) {
  Harness harness;
  TestClient client(harness);
  client.send(Bytes(200'000, std::byte{0x55}));
  const auto error = client.reply();
  ASSERT_TRUE(error);
  EXPECT_EQ(error->header.opcode, wire::kErrorOpcode);
}

TEST(GatewaySession, HelloAndPartialFramesTimeOut) {
  Limits limits = test_limits();
  limits.hello_timeout = 30ms;
  limits.frame_timeout = 30ms;
  limits.close_timeout = 30ms;
  limits.tick = 5ms;
  Harness harness(limits);
  TestClient silent(harness);
  TestClient partial(harness);
  ASSERT_TRUE(partial.hello(0));
  const Bytes request = frame(Opcode::stats, {}, 0, 1);
  partial.send(std::span(request).first(20));
  TestClient idle(harness);
  ASSERT_TRUE(idle.hello(0));
  EXPECT_EQ(silent.reply()->header.opcode, wire::kErrorOpcode);
  EXPECT_TRUE(silent.closed());
  EXPECT_EQ(partial.reply()->header.opcode, wire::kErrorOpcode);
  EXPECT_TRUE(partial.closed());
  EXPECT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 1; }));
  EXPECT_EQ(idle.call(frame(Opcode::stats, {}, 0, 1))->status(), FrameStatus::ok);
}

TEST(GatewaySession, ClientThatStopsReadingIsDisconnected) {
  Limits limits = test_limits();
  limits.write_timeout = 100ms;
  limits.max_output = 64U << 10U;
  limits.tick = 5ms;
  Harness harness(limits);
  TestClient stalled(harness);
  ASSERT_TRUE(stalled.hello(0));
  const Bytes stats = frame(Opcode::stats, {}, 0, 1);
  harness.run_until([&] {
    for (int i = 0; i < 100; ++i)
      static_cast<void>(::send(stalled.fd(), stats.data(), stats.size(), MSG_NOSIGNAL));
    return harness.counter(Counter::sessions_stalled) == 1;
  });
  EXPECT_EQ(harness.counter(Counter::sessions_stalled), 1U);
  TestClient other(harness);
  ASSERT_TRUE(other.hello(0));
  EXPECT_EQ(other.call(stats)->status(), FrameStatus::ok);
}

TEST(GatewaySession, FailedAdoptionIsCounted) {
  Harness harness;
  UniqueFd file(::memfd_create("file", MFD_CLOEXEC));  // epoll rejects regular files
  harness.worker.adopt(ClientSocket(std::move(file), true));
  EXPECT_EQ(harness.counter(Counter::sessions_refused), 1U);
  EXPECT_EQ(harness.shared.sessions.load(), 0U);
}

TEST(GatewaySession, BusyWithoutCredits) {
  Limits limits = test_limits();
  limits.credits = 3;
  Harness harness(limits);
  harness.queue().hold = true;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  for (std::uint64_t id = 1; id <= 3; ++id)
    client.send(frame(Opcode::exists, key_of(1), 1, id));
  const auto busy = client.call(frame(Opcode::exists, key_of(1), 1, 4));
  ASSERT_TRUE(busy);
  EXPECT_EQ(busy->status(), FrameStatus::busy);
  EXPECT_EQ(busy->header.request_id, 4U);
  EXPECT_EQ(client.call(frame(Opcode::stats, {}, 0, 5))->status(), FrameStatus::ok);
  harness.run_until([&] { return harness.queue().held.size() == 3; });
  harness.queue().complete_all();
  for (int i = 0; i < 3; ++i)
    EXPECT_EQ(client.reply()->status(), FrameStatus::ok);
  client.send(frame(Opcode::exists, key_of(1), 1, 6));
  EXPECT_TRUE(harness.run_until([&] { return harness.queue().held.size() == 1; }));
}

TEST(GatewaySession, BusyAboveMaxEntries) {
  Limits limits = test_limits();
  limits.max_session_entries = 5000;
  Harness harness(limits);
  harness.queue().hold = true;
  TestClient client(harness);
  const auto welcome = client.hello(0);
  ASSERT_TRUE(welcome);
  EXPECT_EQ(welcome->number<std::uint32_t>(36), 5000U);
  client.send(frame(Opcode::exists, Bytes(32 * 4096), 4096, 1));
  EXPECT_EQ(client.call(frame(Opcode::exists, Bytes(32 * 1000), 1000, 2))->status(), FrameStatus::busy);
}

TEST(GatewaySession, RejectsDuplicateRequestId) {
  Harness harness;
  harness.queue().hold = true;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  client.send(frame(Opcode::exists, key_of(1), 1, 1));
  EXPECT_EQ(client.call(frame(Opcode::exists, key_of(1), 1, 1))->status(), FrameStatus::bad_request);
}

TEST(GatewaySession, BusyWithoutInlineMemory) {
  Limits limits = test_limits();
  limits.inline_bytes = 300'000;
  Harness harness(limits);
  harness.queue().hold = true;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  const auto put = [&](unsigned id) {
    auto entries = Entries().add(key_of(id), 0, 200'000, kInline);
    append(entries.body, Bytes(200'000));
    return frame(Opcode::put, entries.body, 1, id);
  };
  client.send(put(1));
  EXPECT_EQ(client.call(put(2))->status(), FrameStatus::busy);
  const auto get = Entries().add(key_of(3), 0, 200'000, kInline);
  EXPECT_EQ(client.call(frame(Opcode::get, get.body, 1, 3))->status(), FrameStatus::busy);
  harness.queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  EXPECT_EQ(client.call(put(4))->entry(0), EntryStatus::ok);
  EXPECT_EQ(harness.shared.inline_memory->used(), 0U);
}

TEST(GatewaySession, RejectsValueAboveMaxValue) {
  Limits limits = test_limits();
  limits.max_value = 1000;
  Harness harness(limits);
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  auto entries = Entries().add(key_of(1), 0, 1001, kInline).add(key_of(2), 0, 1000, kInline);
  append(entries.body, Bytes(2001));
  const auto reply = client.call(frame(Opcode::put, entries.body, 2, 1));
  EXPECT_EQ(reply->entry(0), EntryStatus::too_large);
  EXPECT_EQ(reply->entry(1), EntryStatus::ok);
}

TEST(GatewaySession, ShutdownFinishesOutstandingRequests) {
  Harness harness;
  harness.queue().hold = true;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  client.send(frame(Opcode::exists, key_of(1), 1, 1));
  harness.run_until([&] { return !harness.queue().held.empty(); });
  harness.worker.shut_down_sessions();
  EXPECT_EQ(client.call(frame(Opcode::exists, key_of(1), 1, 2))->status(), FrameStatus::shutting_down);
  harness.queue().complete_all();
  EXPECT_EQ(client.reply()->status(), FrameStatus::ok);
  EXPECT_TRUE(client.closed());
}

TEST(GatewaySession, RandomInputLeaksNothing) {
  Limits limits = test_limits();
  limits.close_timeout = 5ms;
  limits.tick = 1ms;
  Harness harness(limits);
  TestClient bystander(harness);
  ASSERT_TRUE(bystander.hello(0));
  for (unsigned round = 0; round < 300; ++round) {
    TestClient client(harness);
    if (round % 2 == 0) {
      ASSERT_TRUE(client.hello(4096));
    }
    Bytes noise = payload_of(1 + round * 13, round);
    if (round % 3 == 0) {
      Bytes request = frame(static_cast<Opcode>(1 + round % 9), noise, round % 5, round);
      noise = std::move(request);
    }
    client.send(noise);
    harness.run_loop(2);
  }
  EXPECT_EQ(bystander.call(frame(Opcode::stats, {}, 0, 1))->status(), FrameStatus::ok);
  EXPECT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 1; }));
  EXPECT_EQ(harness.shared.arena->used(), 0U);
  EXPECT_EQ(harness.shared.inline_memory->used(), 0U);
}

TEST(GatewaySession, PidfdFollowsTheArenaDescriptor) {
  Harness harness;
  if (!harness.shared.pidfd) GTEST_SKIP() << "pidfd_open is unavailable";
  TestClient client(harness);
  EXPECT_EQ(client.hello(4096, "default", wire::kFeaturePidfd)->number<std::uint32_t>(4),
            wire::kFeatureArena | wire::kFeaturePidfd);
  std::string info;
  std::getline(std::ifstream("/proc/self/fdinfo/" + std::to_string(client.pidfd.get())), info, '\0');
  EXPECT_NE(info.find("Pid:\t" + std::to_string(::getpid()) + "\n"), std::string::npos) << info;
  pollfd exited{.fd = client.pidfd.get(), .events = POLLIN, .revents = 0};
  EXPECT_EQ(::poll(&exited, 1, 0), 0);
}

TEST(GatewaySession, ReportAndUnknownCancelHaveNoReply) {
  Harness harness;
  TestClient client(harness);
  ASSERT_TRUE(client.hello(0));
  Bytes report;
  append(report, std::uint64_t{3});
  append(report, std::uint64_t{5});
  append(report, std::uint64_t{0});
  client.send(frame(Opcode::report, report, 0, 1));
  client.send(cancel_frame(2));
  EXPECT_TRUE(client.call(frame(Opcode::stats, {}, 0, 3))->is(Opcode::stats));
  EXPECT_EQ(harness.counter(Counter::hits_discarded), 3U);
  EXPECT_EQ(harness.counter(Counter::puts), 5U);
  EXPECT_EQ(harness.counter(Counter::puts_too_large), 5U);
}

}  // namespace
}  // namespace akv::gateway::test
