// Block I/O against Linux nvmet. Run by `make lab`.
#include <algorithm>
#include <functional>
#include <random>

#include "lab/fixtures.hpp"
#include "transport/test_client.hpp"

namespace akv::lab {
namespace {

using transport::test::GuardedBuffer;
using transport::test::pattern;

void fill(GuardedBuffer& buffer, std::uint64_t seed) {
  std::ranges::copy(pattern(buffer.bytes().size(), seed), buffer.bytes().begin());
}

bool same(std::span<const std::byte> one, std::span<const std::byte> other) {
  return std::ranges::equal(one, other);
}

// Writes `bytes` at `lba`, reads them into another buffer and compares.
void round_trip(Queue& queue, std::uint32_t bytes, std::uint64_t lba, std::uint32_t nsid = 1) {
  GuardedBuffer out(bytes);
  GuardedBuffer in(bytes, 5);
  fill(out, bytes + lba);
  const auto written = queue.call(block(kWrite, out.vectors(), lba, nsid));
  ASSERT_TRUE(Host::ok(written)) << bytes << " bytes: " << describe(written) << queue.closed.value_or("");
  const auto read = queue.call(block(kRead, in.vectors(), lba, nsid));
  ASSERT_TRUE(Host::ok(read)) << bytes << " bytes: " << describe(read) << queue.closed.value_or("");
  EXPECT_EQ(read->received, bytes);
  EXPECT_TRUE(same(in.bytes(), out.bytes())) << bytes << " bytes";
  EXPECT_TRUE(in.guards_intact());
}

struct Digests {
  const char* name;
  DigestPolicy header;
  DigestPolicy data;
};

class BlockIo : public ::testing::TestWithParam<Digests> {};

TEST_P(BlockIo, WritesAreReadBack) {
  record_case(std::string("digests ") + GetParam().name +
              ": identify, then write and read back 512 B, 4, 16, 16.5, 64 KiB, 1 MiB, 4 MiB");
  Host host({.header_digest = GetParam().header, .data_digest = GetParam().data});
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  EXPECT_EQ(nvme::trimmed(host.id.sn), required_env("AKV_LAB_SERIAL"));
  const auto queue = host.io_queue(1);
  ASSERT_NE(queue, nullptr) << host.last_error;
  std::uint64_t lba = 0;
  for (const std::uint32_t bytes : {512U, 4096U, 16384U, 16896U, 65536U, 1U << 20U, 4U << 20U}) {
    ASSERT_NO_FATAL_FAILURE(round_trip(*queue, bytes, lba));
    lba += bytes / kBlockBytes;
  }
  record_result("all equal; MDTS " + std::to_string(host.id.mdts) + ", in capsule up to " +
                std::to_string(host.in_capsule_bytes) + " B, MQES " + std::to_string(host.cap.mqes()));
}

INSTANTIATE_TEST_SUITE_P(Digests, BlockIo,
                         ::testing::Values(Digests{"off", DigestPolicy::off, DigestPolicy::off},
                                           Digests{"on headers", DigestPolicy::require, DigestPolicy::off},
                                           Digests{"on data", DigestPolicy::off, DigestPolicy::require},
                                           Digests{"on both", DigestPolicy::require, DigestPolicy::require}));

TEST(BlockLimits, OversizedTransferFailsCleanly) {
  record_case("a transfer of 4 MiB + 512 B (MDTS says no limit, the target has one)");
  Host host;
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  auto queue = host.io_queue(1);
  ASSERT_NE(queue, nullptr) << host.last_error;
  std::string statuses;
  for (const std::uint8_t opcode : {kRead, kWrite}) {
    GuardedBuffer buffer((4U << 20U) + kBlockBytes);
    const auto completion = queue->call(block(opcode, buffer.vectors(), 0));
    EXPECT_FALSE(Host::ok(completion));
    EXPECT_TRUE(completion || queue->closed);
    statuses += (opcode == kRead ? "read: " : "; write: ") + describe(completion);
    if (queue->closed) queue = host.io_queue(static_cast<std::uint16_t>(opcode + 1));
    ASSERT_NE(queue, nullptr) << host.last_error;
    round_trip(*queue, 65536, 0);
  }
  record_result(statuses + "; the next command works");
}

TEST(BlockLimits, RejectsInvalidLbaNsidAndOpcode) {
  record_case("a read past the end, of an unknown namespace, an unknown opcode");
  Host host;
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  const auto queue = host.io_queue(1);
  ASSERT_NE(queue, nullptr) << host.last_error;
  GuardedBuffer buffer(4096);
  const auto past = queue->call(block(kRead, buffer.vectors(), std::uint64_t{1} << 40U));
  const auto nowhere = queue->call(block(kRead, buffer.vectors(), 0, 77));
  Command odd = block(kRead, {}, 0);
  odd.direction = Direction::none;
  odd.sqe.opcode = 0x7B;
  const auto unknown = queue->call(odd);
  for (const auto& completion : {past, nowhere, unknown}) {
    EXPECT_TRUE(completion.has_value());
    EXPECT_FALSE(Host::ok(completion));
  }
  round_trip(*queue, 4096, 0);
  record_result(describe(past) + "; " + describe(nowhere) + "; " + describe(unknown));
}

TEST(BlockQueues, SqFlowControlDisabled) {
  record_case("Connect with SQ flow control disabled: reads end with C2HData's SUCCESS flag");
  Host host;
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  const auto queue = host.io_queue(1, 32, nvme::kConnectDisableSqFlow);
  ASSERT_NE(queue, nullptr) << host.last_error;
  for (const std::uint32_t bytes : {512U, 65536U, 1U << 20U})
    ASSERT_NO_FATAL_FAILURE(round_trip(*queue, bytes, 0));
  GuardedBuffer buffer(4096);
  const auto read = queue->call(block(kRead, buffer.vectors(), 0));
  ASSERT_TRUE(Host::ok(read));
  record_result(read->synthetic ? "read without a response capsule, data equal"
                                : "the target sends responses anyway");
}

TEST(BlockQueues, ConcurrentQueues) {
  constexpr std::uint16_t kQueues = 16;
  record_case("16 I/O queues with concurrent 64 KiB writes and reads");
  Host host;
  ASSERT_TRUE(host.bring_up(kQueues)) << host.last_error;
  ASSERT_GE(host.granted, kQueues);
  std::vector<std::unique_ptr<Queue>> queues;
  std::vector<GuardedBuffer> out;
  std::vector<GuardedBuffer> in;
  for (std::uint16_t i = 0; i < kQueues; ++i) {
    queues.push_back(host.io_queue(static_cast<std::uint16_t>(i + 1)));
    ASSERT_NE(queues.back(), nullptr) << host.last_error;
    fill(out.emplace_back(65536), i);
    in.emplace_back(65536);
  }
  for (const bool write : {true, false}) {
    const std::uint32_t tag = write ? 1 : 2;
    for (std::size_t i = 0; i < kQueues; ++i) {
      const auto& buffer = write ? out[i] : in[i];
      ASSERT_TRUE(queues[i]->submit(block(write ? kWrite : kRead, buffer.vectors(), i * 128), tag));
    }
    for (const auto& queue : queues) {
      ASSERT_TRUE(queue->run_until([&] { return queue->responses.contains(tag) || queue->closed; }));
      ASSERT_TRUE(queue->responses.contains(tag)) << queue->closed.value_or("");
    }
  }
  for (std::size_t i = 0; i < kQueues; ++i)
    EXPECT_TRUE(same(in[i].bytes(), out[i].bytes())) << "queue " << i + 1;
  record_result("all equal; " + std::to_string(host.granted) + " queues allocated for 16 requested");
}

TEST(BlockQueues, FillsMaximumQueueDepth) {
  record_case("SQSIZE = MQES, filled with 4 KiB reads");
  Host host;
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  const auto depth = static_cast<std::uint16_t>(std::min<std::uint32_t>(host.cap.mqes(), 1023));
  const auto queue = host.io_queue(1, depth);
  ASSERT_NE(queue, nullptr) << host.last_error;
  GuardedBuffer out(std::size_t{depth} * 4096);
  fill(out, 5);
  for (std::uint32_t at = 0; at < out.bytes().size(); at += 65536) {
    const std::size_t size = std::min<std::size_t>(65536, out.bytes().size() - at);
    const iovec piece{out.bytes().data() + at, size};
    ASSERT_TRUE(Host::ok(queue->call(block(kWrite, std::span(&piece, 1), at / kBlockBytes))));
  }
  queue->responses.clear();
  GuardedBuffer in(out.bytes().size());
  for (std::uint32_t i = 0; i < depth; ++i) {
    const iovec piece{in.bytes().data() + std::size_t{i} * 4096, 4096};
    ASSERT_TRUE(queue->submit(block(kRead, std::span(&piece, 1), std::uint64_t{i} * 8), i)) << i;
  }
  const iovec one{in.bytes().data(), 512};
  EXPECT_FALSE(queue->submit(block(kRead, std::span(&one, 1), 0), 5000)) << "more than the queue holds";
  ASSERT_TRUE(queue->run_until([&] { return queue->responses.size() == depth || queue->closed; }));
  EXPECT_FALSE(queue->closed) << *queue->closed;
  EXPECT_TRUE(same(in.bytes(), out.bytes()));
  EXPECT_TRUE(in.guards_intact());
  record_result(std::to_string(depth) + " outstanding, all equal; one more is refused by the initiator");
}

// Checks that acknowledged writes survive a target restart. Unacknowledged writes may be torn at block
// boundaries.
class RestartLoad {
 public:
  static constexpr std::uint32_t kExtents = 64;
  static constexpr std::uint32_t kBytes = 16384;

  // Initializes every extent.
  void write_all(Queue& queue) {
    for (std::uint32_t extent = 0; extent < kExtents; ++extent) {
      GuardedBuffer out(kBytes);
      fill(out, ++written_);
      seeds_[extent] = {written_};
      ASSERT_TRUE(Host::ok(queue.call(block(kWrite, out.vectors(), lba(extent)))));
    }
  }
  // Issues up to eight concurrent writes to random extents and records the acknowledged ones.
  void write_some(Queue& queue) {
    std::vector<std::uint32_t> extents;
    std::vector<GuardedBuffer> buffers;
    queue.responses.clear();
    for (std::uint32_t i = 0; i < 8; ++i) {
      const auto extent = static_cast<std::uint32_t>(random_() % kExtents);
      if (std::ranges::find(extents, extent) != extents.end()) continue;
      extents.push_back(extent);
      fill(buffers.emplace_back(kBytes), ++written_);
      seeds_[extent].push_back(written_);
    }
    for (std::size_t i = 0; i < extents.size(); ++i) {
      static_cast<void>(
          queue.submit(block(kWrite, buffers[i].vectors(), lba(extents[i])), static_cast<std::uint32_t>(i)));
    }
    EXPECT_TRUE(queue.run_until([&] { return queue.responses.size() == extents.size() || queue.closed; }));
    for (const auto& [tag, response] : queue.responses) {
      if (response.cqe.status() != nvme::kSuccess) continue;
      auto& seeds = seeds_[extents[tag]];
      seeds = {seeds.back()};
      ++acknowledged_;
    }
  }
  void verify(Queue& queue) {
    for (const auto& [extent, seeds] : seeds_) {
      GuardedBuffer in(kBytes);
      ASSERT_TRUE(Host::ok(queue.call(block(kRead, in.vectors(), lba(extent))))) << queue.closed.value_or("");
      const bool known = std::ranges::any_of(
          seeds, [&](std::uint64_t seed) { return same(in.bytes(), pattern(kBytes, seed)); });
      EXPECT_TRUE(known || is_torn_write(in.bytes(), seeds)) << "extent " << extent << " has unexpected data";
    }
  }
  [[nodiscard]] std::uint64_t acknowledged() const { return acknowledged_; }

 private:
  static std::uint64_t lba(std::uint32_t extent) { return std::uint64_t{extent} * (kBytes / kBlockBytes); }

  // Returns true if every block matches one of `seeds`: the last acknowledged write or a later one.
  static bool is_torn_write(std::span<const std::byte> bytes, const std::vector<std::uint64_t>& seeds) {
    if (seeds.size() < 2) return false;
    for (std::size_t at = 0; at < bytes.size(); at += kBlockBytes) {
      const bool known = std::ranges::any_of(seeds, [&](std::uint64_t seed) {
        return same(bytes.subspan(at, kBlockBytes),
                    std::span<const std::byte>(pattern(kBytes, seed)).subspan(at, kBlockBytes));
      });
      if (!known) return false;
    }
    return true;
  }

  std::minstd_rand random_{7};
  std::map<std::uint32_t, std::vector<std::uint64_t>> seeds_;  // extent -> acceptable patterns
  std::uint64_t written_{0};
  std::uint64_t acknowledged_{0};
};

TEST(BlockRestart, AcknowledgedWritesSurvive) {
  record_case("three restarts of the target's port under a verified write load");
  Guest guest;
  RestartLoad load;
  std::string reasons;
  for (int round = 0; round < 3; ++round) {
    Host host;
    ASSERT_TRUE(host.bring_up()) << host.last_error;
    const auto queue = host.io_queue(1);
    ASSERT_NE(queue, nullptr) << host.last_error;
    ASSERT_NO_FATAL_FAILURE(round == 0 ? load.write_all(*queue) : load.verify(*queue));
    for (int batch = 0; batch < 10; ++batch)
      load.write_some(*queue);
    ASSERT_FALSE(queue->closed) << *queue->closed;
    guest.take_port_down();
    while (!queue->closed && !::testing::Test::HasFailure())
      load.write_some(*queue);
    ASSERT_TRUE(queue->closed);
    reasons = *queue->closed;
    Host during;
    EXPECT_FALSE(during.bring_up()) << "connected to a port that is down";
    guest.bring_port_up();
  }
  Host host;
  ASSERT_TRUE(host.bring_up()) << host.last_error;
  const auto queue = host.io_queue(1);
  ASSERT_NE(queue, nullptr) << host.last_error;
  load.verify(*queue);
  record_result(std::to_string(load.acknowledged()) +
                " writes acknowledged, none lost; the connection ends with \"" + without_address(reasons) +
                '"');
}

}  // namespace
}  // namespace akv::lab
