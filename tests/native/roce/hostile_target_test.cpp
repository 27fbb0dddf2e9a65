// Protection of the initiator's memory from a faulty or malicious target.
#include "roce/fixtures.hpp"

namespace akv::lab {
namespace {

constexpr const char* kNoWindowBounds = "Linux 6.1 soft RoCE does not enforce the bounds of a window";

class HostileTarget : public ::testing::TestWithParam<Access> {
 protected:
  static constexpr std::size_t kOffset = 100;
  static constexpr std::uint32_t kBytes = 512;

  void SetUp() override {
    const std::string traddr = required_env("AKV_LAB_TRADDR");
    sockaddr_in any_port{
        .sin_family = AF_INET, .sin_port = 0, .sin_addr = {::inet_addr(traddr.c_str())}, .sin_zero = {}};
    ASSERT_EQ(::rdma_bind_addr(listener.get(), reinterpret_cast<sockaddr*>(&any_port)), 0);
    ASSERT_EQ(::rdma_listen(listener.get(), 1), 0);
    const auto port = std::to_string(ntohs(::rdma_get_src_port(listener.get())));
    queue.emplace(reactor,
                  transport::QueuePairConfig{
                      .address = {traddr, port, Transport::rdma}, .connect_timeout = kTimeout, .qid = 1});
    queue->transport().start();
    std::optional<verbs::CmEvent> request;
    ASSERT_TRUE(run_until(reactor, [&] { return (request = verbs::next_event(events)).has_value(); }));
    target.accept(verbs::CmId(request->id));
    ASSERT_TRUE(run_until(reactor, [&] { return queue->transport().dma_domain() != nullptr; }));
    memory.emplace(*queue, GetParam(), 4096);
  }

  // Submits a command and returns the buffer that the target sees. Sets `cid`.
  nvme::KeyedBlock submit(std::uint8_t opcode, std::uint32_t tag = 0) {
    const iovec vector = memory->part(kOffset, kBytes);
    EXPECT_TRUE(queue->submit(block(opcode, std::span(&vector, 1), 0), tag));
    const auto sqe = target.receive<nvme::Sqe>();
    const auto sgl = std::get<nvme::KeyedSgl>(nvme::parse_keyed_sgl(sqe.sgl, {}, 1));
    cid = sqe.cid;
    return sgl.blocks[0];
  }
  void complete() {
    EXPECT_EQ(target.send(nvme::wire_bytes(nvme::Cqe{.cid = cid})), IBV_WC_SUCCESS);
    EXPECT_TRUE(run_until(reactor, [&] { return queue->responses.contains(0); }));
  }
  void expect_denied(ibv_wr_opcode opcode, const nvme::KeyedBlock& where) {
    EXPECT_EQ(target.transfer(opcode, where), IBV_WC_REM_ACCESS_ERR);
    EXPECT_EQ(bytes_written(), 0);
  }
  void expect_closed(std::size_t responses = 0) {
    EXPECT_TRUE(run_until(reactor, [&] { return queue->closed.has_value(); }));
    EXPECT_EQ(queue->responses.size(), responses);
  }
  [[nodiscard]] std::ptrdiff_t bytes_written() const {
    return std::ranges::count(memory->bytes(), RawPeer::kPattern);
  }

  Reactor reactor;
  verbs::EventChannel events{verbs::create_event_channel()};
  verbs::CmId listener{verbs::create_id(events)};
  RawPeer target{reactor};
  std::optional<Memory> memory;
  std::optional<Queue> queue;
  std::uint16_t cid{0};
};

TEST_P(HostileTarget, CanWriteTheBufferOfAnOutstandingRead) {
  EXPECT_EQ(target.transfer(IBV_WR_RDMA_WRITE, submit(kRead)), IBV_WC_SUCCESS);
  complete();
  EXPECT_EQ(bytes_written(), kBytes);
}

TEST_P(HostileTarget, CannotWriteAfterTheResponse) {
  const auto buffer = submit(kRead);
  complete();
  expect_denied(IBV_WR_RDMA_WRITE, buffer);
}

TEST_P(HostileTarget, CannotUseAnOldKeyWhenTheBufferIsReused) {
  const auto buffer = submit(kRead);
  complete();
  submit(kRead, 1);
  expect_denied(IBV_WR_RDMA_WRITE, buffer);
}

TEST_P(HostileTarget, CannotWriteAfterClose) {
  const auto buffer = submit(kRead);
  queue->transport().close("timed out");
  EXPECT_NE(target.transfer(IBV_WR_RDMA_WRITE, buffer), IBV_WC_SUCCESS);
  EXPECT_EQ(bytes_written(), 0);
}

TEST_P(HostileTarget, CannotWriteBeforeTheBuffer) {
  if (GetParam() == Access::window) GTEST_SKIP() << kNoWindowBounds;
  const auto buffer = submit(kRead);
  expect_denied(IBV_WR_RDMA_WRITE, {buffer.address - 1, 1, buffer.key});
}

TEST_P(HostileTarget, CannotWritePastTheBuffer) {
  if (GetParam() == Access::window) GTEST_SKIP() << kNoWindowBounds;
  const auto buffer = submit(kRead);
  expect_denied(IBV_WR_RDMA_WRITE, {buffer.address + kBytes, 1, buffer.key});
}

TEST_P(HostileTarget, CannotWriteTheSourceOfAWrite) {
  expect_denied(IBV_WR_RDMA_WRITE, submit(kWrite));
}

TEST_P(HostileTarget, CannotReadTheDestinationOfARead) {
  expect_denied(IBV_WR_RDMA_READ, submit(kRead));
}

TEST_P(HostileTarget, RepeatedResponseClosesTheConnection) {
  submit(kRead);
  complete();
  const nvme::Cqe repeated{.cid = cid};
  submit(kRead, 1);
  target.send(nvme::wire_bytes(repeated));
  expect_closed(1);
}

TEST_P(HostileTarget, ShortResponseClosesTheConnection) {
  submit(kRead);
  target.send(nvme::wire_bytes(nvme::Cqe{.cid = cid}).first(15));
  expect_closed();
}

INSTANTIATE_TEST_SUITE_P(, HostileTarget, ::testing::Values(Access::window, Access::region), access_name);

}  // namespace
}  // namespace akv::lab
