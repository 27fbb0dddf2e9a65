// R2T handling (NVMe TCP Transport 1.0, 3.6.2.10) and the MAXR2T limit (3.6.2.2).
#include <gtest/gtest.h>

#include <algorithm>
#include <atomic>
#include <map>
#include <vector>

#include "transport/scripted_target.hpp"
#include "transport/test_client.hpp"

namespace akv::transport::test {
namespace {

constexpr std::uint32_t kValueBytes = 70'001;

struct R2tRange {
  std::uint16_t ttag;
  std::uint32_t offset;
  std::uint32_t bytes;
};

// Sends the R2Ts in one write, so that all are outstanding together.
void send_r2ts(Peer& peer, std::uint16_t cid, const std::vector<R2tRange>& r2ts) {
  std::vector<std::byte> bytes;
  for (const R2tRange& range : r2ts) {
    const auto one =
        peer.encode(nvme::R2t{.cccid = cid, .ttag = range.ttag, .r2to = range.offset, .r2tl = range.bytes});
    bytes.insert(bytes.end(), one.begin(), one.end());
  }
  peer.send_bytes(bytes);
}

// Receives the H2CData for one R2T and checks its offsets, TTAG and LAST_PDU flag.
void receive_h2c(Peer& peer, std::uint16_t cid, const R2tRange& range, std::vector<std::byte>& received) {
  const std::size_t end = range.offset + range.bytes;
  while (received.size() < end && peer.ok()) {
    const auto pdu = peer.receive();
    const auto data = pdu.as<nvme::DataPdu>();
    EXPECT_EQ(pdu.header.type, nvme::PduType::h2c_data);
    EXPECT_EQ(data.cccid, cid);
    EXPECT_EQ(data.ttag, range.ttag);
    EXPECT_EQ(data.datao, received.size());
    received.insert(received.end(), pdu.data.begin(), pdu.data.end());
    EXPECT_EQ(pdu.header.flag(nvme::kPduLast), received.size() == end);
  }
  EXPECT_EQ(received.size(), end);
}

class R2ts : public ::testing::TestWithParam<DigestPolicy> {};

INSTANTIATE_TEST_SUITE_P(Digests, R2ts, ::testing::Values(DigestPolicy::off, DigestPolicy::require));

// Keeps the maximum number of R2Ts outstanding.
TEST_P(R2ts, AreServedInOrder) {
  const auto value = pattern(kValueBytes, 1);
  ScriptedTarget target([&](Peer& peer) {
    EXPECT_EQ(peer.handshake({.maxh2cdata = 8192}).maxr2t, R2tQueue::kCapacity - 1);
    const auto cid = peer.receive().as<nvme::CapsuleCmd>().sqe.cid;
    const std::vector<R2tRange> first{{9, 0, 20'000}, {3, 20'000, 8192}, {5, 28'192, 1}, {4, 28'193, 10'000}};
    const R2tRange last{1, 38'193, kValueBytes - 38'193};
    std::vector<std::byte> received;
    send_r2ts(peer, cid, first);
    receive_h2c(peer, cid, first[0], received);
    send_r2ts(peer, cid, {last});
    for (const R2tRange& range : {first[1], first[2], first[3], last})
      receive_h2c(peer, cid, range, received);
    EXPECT_EQ(received, value);
    peer.respond(cid);
  });
  Client client({.address = target.address(), .header_digest = GetParam(), .data_digest = GetParam()});
  ASSERT_TRUE(client.connect());
  GuardedBuffer buffer(kValueBytes);
  std::ranges::copy(value, buffer.bytes().begin());
  const auto response = client.call(command(kWrite, Direction::host_to_controller, buffer.vectors()));
  ASSERT_TRUE(response);
  EXPECT_EQ(response->cqe.status(), nvme::kSuccess);
}

TEST(InterleavedR2ts, UseTheirOwnTtags) {
  ScriptedTarget target([&](Peer& peer) {
    peer.handshake({.maxh2cdata = 4096});
    std::vector<std::uint16_t> cids;
    for (int i = 0; i < 3; ++i)
      cids.push_back(peer.receive().as<nvme::CapsuleCmd>().sqe.cid);
    for (std::uint16_t i = 0; i < cids.size(); ++i)
      send_r2ts(peer, cids[i],
                {{i, 0, 10'000}, {static_cast<std::uint16_t>(i + 10), 10'000, kValueBytes - 10'000}});
    std::map<std::uint16_t, std::vector<std::byte>> received;
    for (std::size_t all = 0; all < cids.size() * kValueBytes && peer.ok();) {
      const auto pdu = peer.receive();
      const auto data = pdu.as<nvme::DataPdu>();
      auto& payload = received[data.cccid];
      EXPECT_EQ(data.datao, payload.size());
      const auto number = static_cast<std::size_t>(std::ranges::find(cids, data.cccid) - cids.begin());
      EXPECT_EQ(data.ttag, payload.size() < 10'000 ? number : number + 10);
      payload.insert(payload.end(), pdu.data.begin(), pdu.data.end());
      all += pdu.data.size();
    }
    for (std::size_t i = 0; i < cids.size(); ++i) {
      EXPECT_EQ(received[cids[i]], pattern(kValueBytes, i));
      peer.respond(cids[i]);
    }
  });
  Client client({.address = target.address()});
  ASSERT_TRUE(client.connect());
  std::vector<GuardedBuffer> buffers;
  buffers.reserve(3);
  for (std::uint32_t i = 0; i < 3; ++i) {
    std::ranges::copy(pattern(kValueBytes, i), buffers.emplace_back(kValueBytes).bytes().begin());
    ASSERT_TRUE(client.queue_pair->submit(
        command(kWrite, Direction::host_to_controller, buffers.back().vectors()), i));
  }
  client.queue_pair->flush();
  EXPECT_TRUE(client.run_until([&] { return client.responses.size() == 3; }));
}

// Fatal error "R2T limit exceeded" (3.6.2.4).
class TooManyR2ts : public ::testing::TestWithParam<std::uint32_t> {};

INSTANTIATE_TEST_SUITE_P(Allowed, TooManyR2ts, ::testing::Values(1U, 2U, R2tQueue::kCapacity));

TEST_P(TooManyR2ts, AreAProtocolError) {
  std::atomic<std::uint16_t> received_fes{0};
  ScriptedTarget target([&](Peer& peer) {
    EXPECT_EQ(peer.handshake().maxr2t, GetParam() - 1);
    const auto cid = peer.receive().as<nvme::CapsuleCmd>().sqe.cid;
    std::vector<R2tRange> r2ts;
    for (std::uint16_t i = 0; i <= GetParam(); ++i)
      r2ts.push_back({i, i * 1000U, 1000});
    send_r2ts(peer, cid, r2ts);
    received_fes = peer.receive().as<nvme::TermReq>().fes;
  });
  Client client({.address = target.address(), .max_r2ts = GetParam()});
  ASSERT_TRUE(client.connect());
  GuardedBuffer buffer(kValueBytes);
  EXPECT_FALSE(client.call(command(kWrite, Direction::host_to_controller, buffer.vectors())));
  ASSERT_TRUE(client.closed);
  EXPECT_TRUE(contains(*client.closed, "exceed MAXR2T"));
  EXPECT_EQ(client.disconnect_reason, DisconnectReason::protocol);
  target.stop();
  EXPECT_EQ(received_fes, static_cast<std::uint16_t>(nvme::FatalStatus::data_limit_exceeded));
}

// The target fails a write with R2Ts outstanding. No more data may follow, and the queue must stay usable.
TEST(PendingR2ts, AreDroppedOnCompletion) {
  ScriptedTarget target([](Peer& peer) {
    peer.handshake();
    for (int round = 0; round < 3; ++round) {
      const auto cid = peer.receive().as<nvme::CapsuleCmd>().sqe.cid;
      nvme::CapsuleResp response;
      response.cqe.cid = cid;
      response.cqe.set_status(nvme::kInternalError);
      std::vector<std::byte> bytes;
      for (std::uint16_t i = 0; i < 3; ++i) {
        const auto one = peer.encode(nvme::R2t{.cccid = cid, .ttag = i, .r2to = i * 100U, .r2tl = 100});
        bytes.insert(bytes.end(), one.begin(), one.end());
      }
      const auto end = peer.encode(response);
      bytes.insert(bytes.end(), end.begin(), end.end());
      peer.send_bytes(bytes);
    }
    const auto cid = peer.receive().as<nvme::CapsuleCmd>().sqe.cid;
    send_r2ts(peer, cid, {{7, 0, kValueBytes}});
    std::vector<std::byte> received;
    receive_h2c(peer, cid, {7, 0, kValueBytes}, received);
    peer.respond(cid);
  });
  Client client({.address = target.address(), .depth = 1});
  ASSERT_TRUE(client.connect());
  GuardedBuffer buffer(kValueBytes);
  for (std::uint32_t tag = 0; tag < 4; ++tag) {
    const auto response = client.call(command(kWrite, Direction::host_to_controller, buffer.vectors()), tag);
    ASSERT_TRUE(response);
    EXPECT_EQ(response->cqe.status(), tag < 3 ? nvme::kInternalError : nvme::kSuccess);
  }
}

}  // namespace
}  // namespace akv::transport::test
