// Block I/O against Linux nvmet-rdma.
#include <filesystem>

#include "roce/fixtures.hpp"
#include "transport/test_client.hpp"

namespace akv::lab {
namespace {

class Nvmet : public ::testing::TestWithParam<Access> {
 protected:
  static constexpr std::size_t kHalf = 1U << 20U;  // written from the first half, read into the second
  static constexpr std::uint16_t kDepth = 32;
  static constexpr std::size_t kPiece = kHalf / kDepth;

  void SetUp() override {
    ASSERT_NO_FATAL_FAILURE(connect());
    memory.emplace(*queue, GetParam(), 2 * kHalf);
    std::ranges::copy(transport::test::pattern(kHalf, ++seed), memory->bytes().begin());
  }
  void connect() {
    queue.reset();
    host.emplace(HostOptions{.transport = Transport::rdma});
    ASSERT_TRUE(host->bring_up()) << host->last_error;
    queue = host->io_queue(1, kDepth);
    ASSERT_NE(queue, nullptr) << host->last_error;
  }
  void fill_queue(std::uint8_t opcode) {
    queue->responses.clear();
    for (std::uint32_t tag = 0; tag < kDepth; ++tag) {
      const iovec vector = memory->part((opcode == kRead ? kHalf : 0) + tag * kPiece, kPiece);
      ASSERT_TRUE(queue->submit(block(opcode, std::span(&vector, 1), tag * kPiece / kBlockBytes), tag));
    }
  }
  void run_full_queue(std::uint8_t opcode) {
    fill_queue(opcode);
    EXPECT_FALSE(queue->submit({}, kDepth)) << "the queue is full";
    ASSERT_TRUE(queue->run_until([&] { return queue->responses.size() == kDepth; }))
        << queue->closed.value_or("");
    for (const auto& [tag, response] : queue->responses)
      EXPECT_TRUE(Host::ok(response)) << describe(response);
  }
  void expect_read_back(std::size_t bytes) {
    const auto in = memory->bytes().subspan(kHalf, bytes);
    EXPECT_EQ(std::memcmp(memory->bytes().data(), in.data(), bytes), 0) << bytes << " bytes";
    std::ranges::fill(in, std::byte{0});
  }

  static inline std::uint64_t seed{0};
  std::optional<Memory> memory;
  std::optional<Host> host;
  std::unique_ptr<Queue> queue;
};

TEST_P(Nvmet, WritesAreReadBack) {
  EXPECT_EQ(host->id.msdbd, 1);
  for (const std::size_t bytes : {512U, 4096U, 4608U, 65536U, 1U << 20U}) {
    for (const std::uint8_t opcode : {kWrite, kRead}) {
      const iovec vector = memory->part(opcode == kRead ? kHalf : 0, bytes);
      const auto response = queue->call(block(opcode, std::span(&vector, 1), 0));
      ASSERT_TRUE(Host::ok(response)) << describe(response) << queue->closed.value_or("");
    }
    expect_read_back(bytes);
  }
}

// The variable part of a window's key has 8 bits.
TEST_P(Nvmet, KeysWrapAround) {
  const iovec vector = memory->part(0, kBlockBytes);
  for (int i = 0; i < 300; ++i)
    ASSERT_TRUE(Host::ok(queue->call(block(kRead, std::span(&vector, 1), 0))))
        << i << queue->closed.value_or("");
}

TEST_P(Nvmet, FailedCommandLeavesTheQueueUsable) {
  const iovec vector = memory->part(kHalf, kBlockBytes);
  const auto response = queue->call(block(kRead, std::span(&vector, 1), 0, 99));
  ASSERT_TRUE(response);
  EXPECT_FALSE(Host::ok(response));
  run_full_queue(kWrite);
  run_full_queue(kRead);
  expect_read_back(kHalf);
}

TEST_P(Nvmet, DataSurvivesAPortRestartDuringReads) {
  run_full_queue(kWrite);
  const std::filesystem::path link = required_env("AKV_LAB_PORT_LINK");
  const auto subsystem = std::filesystem::canonical(link);
  fill_queue(kRead);
  std::filesystem::remove(link);
  EXPECT_TRUE(queue->run_until([&] { return queue->closed.has_value(); }));
  std::ranges::fill(memory->bytes().last(kHalf), std::byte{0});
  std::filesystem::create_directory_symlink(subsystem, link);
  ASSERT_NO_FATAL_FAILURE(connect());
  run_full_queue(kRead);
  expect_read_back(kHalf);
}

INSTANTIATE_TEST_SUITE_P(, Nvmet, ::testing::Values(Access::window, Access::region), access_name);

}  // namespace
}  // namespace akv::lab
