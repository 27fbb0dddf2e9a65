// Protocol violations against the software card. The caller checks that the card survives them.
#include "roce/fixtures.hpp"

namespace akv::lab {
namespace {

class HostileHost : public ::testing::Test {
 protected:
  verbs::CmEvent connect(const nvme::RdmaRequest& request = {.hrqsize = 4, .hsqsize = 3}) {
    return host.connect({required_env("AKV_LAB_TRADDR"), required_env("AKV_LAB_TRSVCID"), Transport::rdma},
                        request);
  }
  ibv_wc_status send_connect(const nvme::SglDescriptor& sgl) {
    auto sqe = nvme::make_connect({.sqsize = 3});
    sqe.sgl = sgl;
    return host.send(nvme::wire_bytes(sqe));
  }

  Reactor reactor;
  RawPeer host{reactor};
};

TEST_F(HostileHost, OversizedQueueIsRejected) {
  const auto event = connect({.hrqsize = 5000, .hsqsize = 4999});
  EXPECT_EQ(event.type, RDMA_CM_EVENT_REJECTED);
  EXPECT_EQ(nvme::describe_rdma_reject(event.private_data), "invalid HSQSIZE");
}

TEST_F(HostileHost, InvalidSglFailsOnlyItsCommand) {
  connect();
  send_connect(nvme::transport_sgl(1024));
  EXPECT_EQ(host.receive<nvme::Cqe>().status(), nvme::dnr(nvme::kSglTypeInvalid));
  send_connect(nvme::keyed_sgl({.length = 1U << 20U}));
  EXPECT_EQ(host.receive<nvme::Cqe>().status(), nvme::dnr(nvme::kDataSglLengthInvalid));
}

TEST_F(HostileHost, InvalidKeyDisconnects) {
  connect();
  send_connect(nvme::keyed_sgl({.address = 4096, .length = 1024, .key = 0x1234}));
  EXPECT_EQ(host.next_event().type, RDMA_CM_EVENT_DISCONNECTED);
}

TEST_F(HostileHost, ShortCapsuleDisconnects) {
  connect();
  host.send(std::array<std::byte, sizeof(nvme::Sqe) - 1>{});
  EXPECT_EQ(host.next_event().type, RDMA_CM_EVENT_DISCONNECTED);
}

TEST_F(HostileHost, OversizedCapsuleDisconnects) {
  connect();
  host.send(std::array<std::byte, 1024>{});
  EXPECT_EQ(host.next_event().type, RDMA_CM_EVENT_DISCONNECTED);
}

TEST_F(HostileHost, IgnoringResponsesDisconnects) {
  connect();
  int sent = 0;
  while (send_connect({}) == IBV_WC_SUCCESS)
    ASSERT_LT(++sent, 1000);
  EXPECT_EQ(host.next_event().type, RDMA_CM_EVENT_DISCONNECTED);
}

}  // namespace
}  // namespace akv::lab
