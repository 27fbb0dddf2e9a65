// Registered client memory: transfers, limits, and files that are modified or truncated while in use.
#include <fcntl.h>

#include <memory>
#include <system_error>
#include <vector>

#include "gateway/fixtures.hpp"
#include "kv/envelope.hpp"

namespace akv::gateway::test {
namespace {

// Truncation takes effect at a page boundary. This is one with every page size.
constexpr std::uint32_t kPageBoundary = 64U << 10U;
constexpr std::size_t kRegionBytes = 128U << 10U;

UniqueFd memfd(std::size_t bytes) {
  UniqueFd fd(::memfd_create("region", MFD_CLOEXEC | MFD_ALLOW_SEALING));
  EXPECT_EQ(::ftruncate(fd.get(), static_cast<off_t>(bytes)), 0);
  return fd;
}

Bytes register_frame(std::uint64_t offset, std::uint64_t length, std::uint64_t id = 2) {
  Bytes body;
  append(body, offset);
  append(body, length);
  return frame(Opcode::register_region, body, 1, id);
}

Limits region_limits() {
  Limits limits = test_limits();
  limits.max_regions = 3;
  limits.region_bytes = 4 * kRegionBytes;
  return limits;
}

// A session with `file` registered as region 1 and mapped at `memory`.
class GatewayRegion : public GatewayTransfer {
 protected:
  GatewayRegion() : GatewayTransfer(region_limits()) { region = 1; }
  void SetUp() override {
    const auto welcome =
        client.call(frame(Opcode::hello, hello_body(kRegionBytes, "default", wire::kFeatureRegions), 0, 1));
    ASSERT_TRUE(welcome);
    ASSERT_EQ(welcome->body.size(), wire::kWelcomeBytes);
    EXPECT_EQ(welcome->number<std::uint32_t>(4), wire::kFeatureArena | wire::kFeatureRegions);
    EXPECT_EQ(welcome->number<std::uint32_t>(16), 3U);
    ASSERT_EQ(register_region(file.get(), 0, kRegionBytes)->number<std::uint16_t>(0), 1U);
    map(file.get(), kRegionBytes);
  }

  std::optional<Reply> register_region(int fd, std::uint64_t offset, std::uint64_t length) {
    client.send_with_descriptors({fd}, register_frame(offset, length));
    return client.reply();
  }
  void truncate_file(std::size_t bytes) { ASSERT_EQ(::ftruncate(file.get(), static_cast<off_t>(bytes)), 0); }
  void expect_truncation_error() {
    const auto error = client.reply();
    ASSERT_TRUE(error);
    EXPECT_EQ(error->header.opcode, wire::kErrorOpcode);
    EXPECT_EQ(error->header.request_id, 0U) << "a reply would return buffers that may be late";
    EXPECT_NE(error->text().find("truncated"), std::string::npos) << error->text();
    EXPECT_TRUE(client.closed());
    EXPECT_EQ(harness.counter(Counter::regions_broken), 1U);
  }

  UniqueFd file = memfd(kRegionBytes);
};

TEST_F(GatewayRegion, CardsAccessClientMemoryDirectly) {
  const Bytes value = payload_of(10'000, 1);
  fill(4097, value);
  ASSERT_EQ(put(1, 4097, 10'000), EntryStatus::ok);
  ASSERT_EQ(get(1, 30'001, 20'000), EntryStatus::ok);
  EXPECT_EQ(content(30'001, 10'000), value);
  EXPECT_EQ(content(40'001, 1), Bytes(1));
  ASSERT_EQ(queue().values.begin()->second.size(), kv::kEnvelopeBytes + 10'000);
}

TEST_F(GatewayRegion, OneFrameMayMixArenaAndRegion) {
  queue().max_value = 4096 + 64;
  const Bytes value = payload_of(20'000, 2);
  fill(0, value);
  ASSERT_EQ(put(1, 0, 20'000), EntryStatus::ok);
  Entries both;
  both.add(key_of(1), 20'000, 20'000, 1).add(key_of(1), 0, 20'000, wire::kRegionArena);
  const auto reply = client.call(frame(Opcode::get, both.body, 2, 6));
  EXPECT_EQ(reply->entry(0), EntryStatus::ok);
  EXPECT_EQ(reply->entry(1), EntryStatus::ok);
  EXPECT_EQ(content(20'000, 20'000), value);
}

TEST_F(GatewayRegion, RejectsOutOfBoundsBuffers) {
  EXPECT_EQ(put(1, kRegionBytes - 1, 1), EntryStatus::ok);
  EXPECT_EQ(put(1, kRegionBytes - 1, 2), EntryStatus::bad_buffer);
  EXPECT_EQ(put(1, ~std::uint64_t{0}, 2), EntryStatus::bad_buffer);
  EXPECT_EQ(get(1, kRegionBytes, 1), EntryStatus::bad_buffer);
  region = 2;
  EXPECT_EQ(get(1, 0, 1), EntryStatus::bad_buffer);
  region = 0x7FFF;
  EXPECT_EQ(get(1, 0, 1), EntryStatus::bad_buffer);
  EXPECT_EQ(harness.counter(Counter::bad_buffers), 5U);
}

TEST_F(GatewayRegion, LateGetQuarantinesOnlyItsBuffer) {
  ASSERT_EQ(put(1, 0, 5000), EntryStatus::ok);
  queue().hold = true;
  client.send(request(Opcode::get, 1, 8192, 5000, 42));
  wait_held(1);
  queue().time_out(0);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::late);
  queue().hold = false;
  EXPECT_EQ(get(1, 8192 + 4999, 1), EntryStatus::miss);
  EXPECT_EQ(put(2, 8192, 1), EntryStatus::not_stored);
  EXPECT_EQ(get(1, 8192 + 5000, 5000), EntryStatus::ok);
  queue().release_late();
  expect_released(42);
  EXPECT_EQ(get(1, 8192, 5000), EntryStatus::ok);
}

TEST_F(GatewayRegion, LatePutFromAModifiedBufferIsAMiss) {
  queue().hold = true;
  fill(0, payload_of(5000, 1));
  client.send(request(Opcode::put, 1, 0, 5000));
  wait_held(1);
  queue().time_out(0);
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::late);
  queue().hold = false;
  fill(0, payload_of(5000, 2));  // violates the protocol, and must not yield a wrong block
  EXPECT_EQ(put(2, 0, 5000), EntryStatus::not_stored);
  queue().release_late();
  expect_released(9);
  EXPECT_EQ(get(1, 8192, 5000), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_payload_crc), 1U);
}

TEST_F(GatewayRegion, MappingOutlivesSessionUntilReleased) {
  ASSERT_EQ(put(1, 0, 5000), EntryStatus::ok);
  queue().hold = true;
  client.send(request(Opcode::get, 1, 8192, 5000));
  wait_held(1);
  client.disconnect();
  ASSERT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 0; }));
  EXPECT_EQ(harness.shared.regions->used(), kRegionBytes);
  queue().time_out(0);
  harness.run_loop();
  EXPECT_EQ(harness.shared.regions->used(), kRegionBytes);
  queue().release_late();
  harness.run_loop();
  EXPECT_EQ(harness.shared.regions->used(), 0U);
}

TEST_F(GatewayRegion, EnforcesCountAndSizeLimits) {
  EXPECT_EQ(register_region(file.get(), 0, 4 * kRegionBytes)->status(), FrameStatus::no_memory);
  EXPECT_EQ(register_region(file.get(), 0, kRegionBytes)->number<std::uint16_t>(0), 2U);
  EXPECT_EQ(register_region(file.get(), 0, kRegionBytes)->number<std::uint16_t>(0), 3U);
  EXPECT_EQ(register_region(file.get(), 0, 4096)->status(), FrameStatus::no_memory);
  EXPECT_EQ(harness.shared.regions->used(), 3 * kRegionBytes);
  EXPECT_EQ(harness.counter(Counter::regions_refused), 2U);
}

TEST_F(GatewayRegion, FullMappingTableIsNoMemory) {
  std::vector<std::unique_ptr<GuardedMapping>> others;
  try {
    for (;;)
      others.push_back(std::make_unique<GuardedMapping>(file.get(), 0, 4096));
  } catch (const std::system_error& full) {
    ASSERT_EQ(full.code(), std::errc::no_space_on_device);
  }
  EXPECT_EQ(register_region(file.get(), 0, 4096)->status(), FrameStatus::no_memory);
  EXPECT_EQ(harness.shared.regions->used(), kRegionBytes);
  others.pop_back();
  EXPECT_EQ(register_region(file.get(), 0, 4096)->number<std::uint16_t>(0), 2U);
}

TEST_F(GatewayRegion, RejectsUnsuitableFilesAndRanges) {
  const UniqueFd disk(::open("/proc/self/exe", O_RDONLY | O_CLOEXEC));
  const UniqueFd sealed = memfd(kRegionBytes);
  ASSERT_EQ(::fcntl(sealed.get(), F_ADD_SEALS, F_SEAL_WRITE), 0);
  const std::string path = "/proc/self/fd/" + std::to_string(file.get());
  const UniqueFd read_only(::open(path.c_str(), O_RDONLY | O_CLOEXEC));
  int pair[2];
  ASSERT_EQ(::pipe2(pair, O_CLOEXEC), 0);
  const UniqueFd reader(pair[0]);
  const UniqueFd writer(pair[1]);
  for (const int fd : {disk.get(), sealed.get(), read_only.get(), reader.get(), client.fd()}) {
    const auto reply = register_region(fd, 0, 4096);
    EXPECT_EQ(reply->status(), FrameStatus::bad_request) << reply->text();
  }
  EXPECT_EQ(register_region(file.get(), 0, kRegionBytes + 1)->status(), FrameStatus::bad_request);
  EXPECT_EQ(register_region(file.get(), 1, 4096)->status(), FrameStatus::bad_request);
  EXPECT_EQ(register_region(file.get(), kRegionBytes, 0)->status(), FrameStatus::bad_request);
  EXPECT_EQ(register_region(file.get(), ~std::uint64_t{4095}, 8192)->status(), FrameStatus::bad_request);
  EXPECT_EQ(client.call(register_frame(0, 4096))->status(), FrameStatus::bad_request);
  EXPECT_EQ(harness.shared.regions->used(), kRegionBytes);
  EXPECT_EQ(put(1, 0, 100), EntryStatus::ok);
}

TEST_F(GatewayRegion, ExcessDescriptorsCloseTheSession) {
  const Bytes stats = frame(Opcode::stats, {}, 0, 5);
  client.send_with_descriptors({file.get(), file.get(), file.get(), file.get()}, stats);
  const auto first = client.reply();
  EXPECT_EQ(first->status(), FrameStatus::ok) << first->text();
  client.send_with_descriptors({file.get()}, stats);
  EXPECT_EQ(client.reply()->header.opcode, wire::kErrorOpcode);
  EXPECT_TRUE(client.closed());
}

TEST(GatewayRegions, RequireTheFeature) {
  Harness harness(region_limits());
  const UniqueFd file = memfd(kRegionBytes);
  TestClient remote(harness, false);
  const Bytes hello = hello_body(kRegionBytes, "default", wire::kFeatureRegions);
  const auto welcome = remote.call(frame(Opcode::hello, hello, 0, 1));
  EXPECT_EQ(welcome->number<std::uint32_t>(4), 0U);
  TestClient plain(harness);
  ASSERT_EQ(plain.hello(kRegionBytes)->number<std::uint32_t>(4), wire::kFeatureArena);
  plain.send_with_descriptors({file.get()}, register_frame(0, kRegionBytes));
  EXPECT_EQ(plain.reply()->status(), FrameStatus::unsupported);
  const auto entry = Entries().add(key_of(1), 0, 100, 1).body;
  EXPECT_EQ(plain.call(frame(Opcode::get, entry, 1, 3))->status(), FrameStatus::bad_request);
  EXPECT_EQ(plain.call(frame(Opcode::released, {}, 0, 4))->status(), FrameStatus::unsupported);
}

TEST_F(GatewayRegion, SourceModifiedAfterChecksumIsAMiss) {
  queue().hold = true;
  fill(0, payload_of(5000, 3));
  client.send(request(Opcode::put, 1, 0, 5000));
  wait_held(1);
  memory[4999] ^= std::byte{1};
  queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  EXPECT_EQ(get(1, 8192, 5000), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_payload_crc), 1U);
}

TEST_F(GatewayRegion, ChecksumIsTakenWhenSendingStarts) {
  queue().hold = queue().defer_send = true;
  fill(0, payload_of(5000, 3));
  client.send(request(Opcode::put, 1, 0, 5000));
  wait_held(1);
  fill(0, payload_of(5000, 4));
  queue().begin_send(0);
  queue().defer_send = false;
  queue().resume();
  EXPECT_EQ(client.reply()->entry(0), EntryStatus::ok);
  ASSERT_EQ(get(1, 8192, 5000), EntryStatus::ok);
  EXPECT_EQ(content(8192, 5000), payload_of(5000, 4));
}

TEST_F(GatewayRegion, UnsealedValueIsAMiss) {
  queue().defer_send = true;
  fill(0, payload_of(5000, 3));
  EXPECT_EQ(put(1, 0, 5000), EntryStatus::ok);
  EXPECT_EQ(get(1, 8192, 5000), EntryStatus::miss);
  EXPECT_EQ(harness.counter(Counter::miss_envelope_magic), 1U);
}

// Threat model: a tenant cannot crash the gateway by truncating a shared memory region or sending a long
// chain of PUTs.
TEST_F(GatewayRegion, TruncationBeforePutClosesOnlyThatSession) {
  TestClient other(harness);
  ASSERT_TRUE(other.hello(0));
  fill(0, payload_of(kRegionBytes, 1));
  truncate_file(kPageBoundary);
  client.send(request(Opcode::put, 1, kPageBoundary - 4096, 10'000));
  expect_truncation_error();
  EXPECT_EQ(harness.counter(Counter::lost_memory_lost), 1U);
  EXPECT_TRUE(queue().values.empty());
  EXPECT_EQ(other.call(frame(Opcode::stats, {}, 0, 2))->status(), FrameStatus::ok);
}

// Truncated memory reads as zeros. With a matching checksum they would be a wrong block.
class GatewayTruncatedRegion : public GatewayRegion, public testing::WithParamInterface<bool> {};

INSTANTIATE_TEST_SUITE_P(BeforeChecksum, GatewayTruncatedRegion, testing::Bool());

TEST_P(GatewayTruncatedRegion, PutStoresNoValidValue) {
  queue().hold = queue().defer_send = true;
  fill(0, payload_of(10'000, 1));
  client.send(request(Opcode::put, 1, 0, 10'000));
  wait_held(1);
  if (!GetParam()) queue().begin_send(0);
  truncate_file(0);
  if (GetParam()) queue().begin_send(0);
  queue().defer_send = false;
  queue().resume();
  expect_truncation_error();
  EXPECT_EQ(queue().values.size(), 1U);
  EXPECT_EQ(harness.counter(Counter::lost_memory_lost), 1U);
  EXPECT_EQ(harness.counter(Counter::stored), 0U);
  TestClient other(harness);
  ASSERT_TRUE(other.hello(kRegionBytes));
  const auto reply = other.call(frame(Opcode::get, Entries().add(key_of(1), 0, 10'000).body, 1, 6));
  EXPECT_EQ(reply->entry(0), EntryStatus::miss);
}

TEST_F(GatewayRegion, TruncationDuringGetIsNotBlamedOnTheCard) {
  ASSERT_EQ(put(1, 0, 10'000), EntryStatus::ok);
  queue().hold = true;
  client.send(request(Opcode::get, 1, kPageBoundary - 480, 10'000));
  wait_held(1);
  truncate_file(kPageBoundary);
  queue().resume();
  expect_truncation_error();
  EXPECT_EQ(queue().corrupt_reports, 0U);
}

TEST_F(GatewayRegion, TruncationDoesNotAffectAnotherReaderOfTheBlock) {
  ASSERT_EQ(put(1, 0, 10'000), EntryStatus::ok);
  TestClient other(harness);
  ASSERT_TRUE(other.hello(0));
  queue().hold = true;
  client.send(request(Opcode::get, 1, kPageBoundary, 10'000));
  wait_held(1);
  queue().deliver_part(0, 5000);
  const Bytes entry = Entries().add(key_of(1), 0, 10'000, wire::kRegionInline).body;
  other.send(frame(Opcode::get, entry, 1, 5));
  wait_held(2);
  truncate_file(kPageBoundary);
  queue().resume();
  expect_truncation_error();
  EXPECT_EQ(other.reply()->entry(0), EntryStatus::ok);
  EXPECT_EQ(queue().corrupt_reports, 0U);
}

// An engine restarts and reuses its /dev/shm pool while a PUT of the old process is still queued.
TEST_F(GatewayRegion, MemoryReusedAfterDisconnectIsNeverAValidValue) {
  queue().hold = queue().defer_send = true;
  fill(0, payload_of(5000, 1));
  client.send(request(Opcode::put, 1, 0, 5000));
  wait_held(1);
  client.disconnect();
  ASSERT_TRUE(harness.run_until([&] { return harness.shared.sessions.load() == 0; }));
  fill(0, payload_of(5000, 2));
  queue().begin_send(0);
  queue().resume();
  TestClient reader(harness);
  ASSERT_TRUE(reader.hello(0));
  EXPECT_EQ(reader.call(inline_get({1}, 5000, 1))->entry(0), EntryStatus::miss);
}

}  // namespace
}  // namespace akv::gateway::test
