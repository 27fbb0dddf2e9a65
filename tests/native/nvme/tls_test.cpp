#include <gtest/gtest.h>
#include <sys/socket.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <memory>
#include <random>
#include <stdexcept>
#include <string>
#include <vector>

#include "base/bytes.hpp"
#include "base/unique_fd.hpp"
#include "nvme/tls_stream.hpp"

namespace akv::nvme {
namespace {

using Handshake = TlsStream::Handshake;
using dhchap::Bytes;

const PskIdentity kIdentity{.host_nqn = "nqn.2014-08.org.example:host",
                            .subsystem_nqn = "nqn.2014-08.org.example:card"};

ConfiguredPsk psk_of(int fill) {
  return ConfiguredPsk(dhchap::Secret(Bytes(32, static_cast<std::byte>(fill))));
}

Bytes noise(std::size_t size) {
  std::mt19937 random(1);
  Bytes bytes(size);
  std::ranges::generate(bytes, [&] { return static_cast<std::byte>(random()); });
  return bytes;
}

// One stream's socket, and the socket at which the test sees that stream's traffic.
struct TlsEnd {
  TlsEnd() {
    std::array<int, 2> sockets{};
    EXPECT_EQ(::socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, sockets.data()), 0);
    socket.reset(sockets[0]);
    wire.reset(sockets[1]);
  }

  // Returns at most `limit` bytes of what the stream has sent.
  [[nodiscard]] Bytes take(std::size_t limit = 64U << 10U) const {
    Bytes bytes(limit);
    bytes.resize(static_cast<std::size_t>(std::max<ssize_t>(::recv(wire.get(), bytes.data(), limit, 0), 0)));
    return bytes;
  }
  void deliver(dhchap::ByteView bytes) const {
    ASSERT_EQ(::send(wire.get(), bytes.data(), bytes.size(), MSG_NOSIGNAL),
              static_cast<ssize_t>(bytes.size()));
  }
  // Reads all that has arrived, in pieces of at most `limit` bytes. Returns the errno that ended the reads.
  int read_into(Bytes& received, std::size_t limit) const {
    for (Bytes piece(limit);;) {
      const iovec vector{piece.data(), piece.size()};
      const ssize_t bytes = tls->read(std::span(&vector, 1));
      if (bytes <= 0 && (errno != EAGAIN || !tls->has_input())) return bytes == 0 ? 0 : errno;
      received.insert(received.end(), piece.begin(), piece.begin() + std::max<ssize_t>(bytes, 0));
    }
  }

  UniqueFd socket;
  UniqueFd wire;
  SocketShare share;
  std::unique_ptr<TlsStream> tls;
};

struct TlsLink {
  explicit TlsLink(std::vector<ConfiguredPsk> card_psks = {psk_of(1)},
                   const PskIdentity& identity = kIdentity) {
    host.tls = std::make_unique<TlsStream>(host.socket.get(), host.share, psk_of(1).for_host(identity));
    card.tls = std::make_unique<TlsStream>(card.socket.get(), card.share, std::move(card_psks),
                                           kIdentity.subsystem_nqn);
  }

  // Runs the handshake with at most `step` bytes in transit, and returns the host's and the card's result.
  std::pair<Handshake, Handshake> shake_hands(std::size_t step = 64U << 10U) {
    std::pair results{Handshake::waiting, Handshake::waiting};
    for (bool has_moved = true; has_moved;) {
      if (results.first == Handshake::waiting) results.first = host.tls->handshake();
      const Bytes to_card = host.take(step);
      card.deliver(to_card);
      if (results.second == Handshake::waiting) results.second = card.tls->handshake();
      const Bytes to_host = card.take(step);
      host.deliver(to_host);
      has_moved = !to_card.empty() || !to_host.empty();
    }
    return results;
  }

  // Sends `data` in vectors of `vector_bytes`, and returns what arrives. Appends the traffic to `recording`.
  Bytes transfer(TlsEnd& from, TlsEnd& to, Bytes data, std::size_t vector_bytes, std::size_t read_bytes) {
    Bytes received;
    for (std::size_t sent = 0; received.size() < data.size();) {
      std::vector<iovec> vectors;
      for (std::size_t start = sent; start < data.size(); start += vector_bytes)
        vectors.push_back({data.data() + start, std::min(vector_bytes, data.size() - start)});
      const ssize_t accepted = from.tls->send(vectors);
      EXPECT_TRUE(accepted >= 0 || errno == EAGAIN);
      sent += static_cast<std::size_t>(std::max<ssize_t>(accepted, 0));
      const Bytes traffic = from.take(50'001);
      recording.insert(recording.end(), traffic.begin(), traffic.end());
      to.deliver(traffic);
      if (traffic.empty() || to.read_into(received, read_bytes) != EAGAIN) break;
    }
    return received;
  }

  TlsEnd host;
  TlsEnd card;
  Bytes recording;
};

constexpr std::pair kConnected{Handshake::done, Handshake::done};

// The expected keys were computed with another implementation of HKDF. A change would separate the gateways
// and the cards of different releases.
TEST(Tls, KeysFollowTheSpecification) {
  EXPECT_EQ(psk_of(1).text(), "NVMeTLSkey-1:01:Mz0SNaR2FQIaoLoyq2JdJD98oHAbU1Yyu0dhLY5+7CadcBVo:");
  const HostPsk psk = psk_of(1).for_host(kIdentity);
  EXPECT_EQ(psk.identity, "NVMe0R01 nqn.2014-08.org.example:host nqn.2014-08.org.example:card");
  EXPECT_EQ(dhchap::encode_key(psk.key), "DVR2231hIvyQYyutIrvT2w7MYyEA0mwyMcA6v9MDn0cemiBA");
}

// The configured key and the identity are a test vector of libnvme (test/psk.c).
TEST(Tls, KeysOfVersion1AgreeWithLibnvme) {
  const std::array<std::uint8_t, 32> key{0x55, 0x12, 0xDB, 0xB6, 0x73, 0x7D, 0x01, 0x06, 0xF6, 0x59, 0x75,
                                         0xB7, 0x73, 0xDF, 0xB0, 0x11, 0xFF, 0xC3, 0x44, 0xBC, 0xF4, 0x42,
                                         0xE2, 0xDD, 0x6D, 0x8B, 0xC4, 0x87, 0x0B, 0x5D, 0x5B, 0x03};
  const auto bytes = std::as_bytes(std::span(key));
  const ConfiguredPsk configured(Bytes(bytes.begin(), bytes.end()));
  EXPECT_EQ(configured.text(), "NVMeTLSkey-1:01:VRLbtnN9AQb2WXW3c9+wEf/DRLz0QuLdbYvEhwtdWwNf9LrZ:");
  const HostPsk psk = configured.for_host({"nqn.psk-test-host", "nqn.psk-test-subsys", PskVersion::v1});
  EXPECT_EQ(psk.identity,
            "NVMe1R01 nqn.psk-test-host nqn.psk-test-subsys iSbjiStwJ/1TrTvDlt2fjFmzvsytOJelidNnA+X5lEU=");
  EXPECT_EQ(dhchap::base64(psk.key), "j8PAut/UwMZvo8ozqt0DFPhVNsybxHM4tg8+blY3hso=")
      << "computed with another implementation of HKDF";
}

TEST(Tls, ACardAcceptsVersion1WithEachOfItsKeysAndNoOther) {
  PskIdentity identity = kIdentity;
  identity.version = PskVersion::v1;
  EXPECT_EQ(TlsLink({psk_of(1)}, identity).shake_hands(), kConnected);
  EXPECT_EQ(TlsLink({psk_of(1), psk_of(2)}, identity).shake_hands(), kConnected);
  EXPECT_EQ(TlsLink({psk_of(2)}, identity).shake_hands().first, Handshake::wrong_key);
  identity.host_nqn.assign(255 - std::string_view("NVMe0R01  ").size() - identity.subsystem_nqn.size(), 'n');
  EXPECT_EQ(TlsLink({psk_of(1)}, identity).shake_hands(), kConnected) << "the longest NQNs";
}

TEST(Tls, AMalformedIdentityIsNotParsed) {
  for (const std::string& text : std::vector<std::string>{
           "", "NVMe1R01 ", "NVMe1R01 host card", "NVMe1R01 host other digest", "NVMe0R01 host card digest",
           "NVMe1R02 host card digest", "NVMe2R01 host card digest",
           "NVMe1R01 " + std::string(256, 'n') + " card digest"}) {
    EXPECT_FALSE(PskIdentity::parse(text, "card")) << text;
  }
}

TEST(Tls, AnIdentityMustFitTheKeyDerivation) {
  const PskIdentity identity{.host_nqn = kIdentity.host_nqn, .subsystem_nqn = std::string(223, 'n')};
  EXPECT_THROW(static_cast<void>(psk_of(1).for_host(identity)), std::invalid_argument);
}

TEST(Tls, ACardAcceptsEachOfItsKeysAlsoByteByByte) {
  for (const std::size_t step : {1U, 1U << 16U}) {
    EXPECT_EQ(TlsLink({psk_of(1), psk_of(2), psk_of(3)}).shake_hands(step), kConnected);
    EXPECT_EQ(TlsLink({psk_of(2), psk_of(1)}).shake_hands(step), kConnected);
  }
}

TEST(Tls, AnotherKeyOrSubsystemIsRefused) {
  EXPECT_EQ(TlsLink({psk_of(2), psk_of(3)}).shake_hands(),
            std::pair(Handshake::wrong_key, Handshake::wrong_key));
  const PskIdentity other{.host_nqn = kIdentity.host_nqn, .subsystem_nqn = "nqn.2014-08.org.example:other"};
  EXPECT_EQ(TlsLink({psk_of(1)}, other).shake_hands(), std::pair(Handshake::wrong_key, Handshake::failed));
}

TEST(Tls, APlainAnswerOrAClosedConnectionFailsTheHandshake) {
  TlsLink plain;
  EXPECT_EQ(plain.host.tls->handshake(), Handshake::waiting);
  const IcResp response;
  plain.host.deliver(std::as_bytes(std::span(&response, 1)));
  EXPECT_EQ(plain.host.tls->handshake(), Handshake::failed);

  TlsLink closed;
  closed.host.wire.reset();
  EXPECT_EQ(closed.host.tls->handshake(), Handshake::closed);
}

TEST(Tls, AnEndlessClientHelloIsRefused) {
  TlsLink link;
  // Each record has 1 KiB, and the first announces a ClientHello of 64 KiB.
  Bytes record(5 + 1024);
  std::ranges::copy(as_byte_span(std::string_view("\x16\x03\x01\x04\x00\x01\x01", 7)), record.begin());
  Handshake result = Handshake::waiting;
  for (int records = 0; records < 20 && result == Handshake::waiting; ++records) {
    link.card.deliver(record);
    result = link.card.tls->handshake();
  }
  EXPECT_EQ(result, Handshake::failed);
  EXPECT_STREQ(link.card.tls->error(), "the handshake is too long");
}

TEST(Tls, DataOfAnyShapeArrivesThroughFullSocketsAndIsNotVisible) {
  const Bytes data = noise(700'001);
  for (const auto& [vector_bytes, read_bytes] :
       {std::pair{72U, 1U << 18U}, {16'384U, 1000U}, {20'000U, 16'384U}, {1U << 20U, 1U << 20U}}) {
    TlsLink link;
    ASSERT_EQ(link.shake_hands(), kConnected);
    EXPECT_TRUE(link.transfer(link.host, link.card, data, vector_bytes, read_bytes) == data);
    EXPECT_TRUE(link.transfer(link.card, link.host, data, vector_bytes, read_bytes) == data);
    EXPECT_TRUE(std::ranges::search(link.recording, std::span(data).first(16)).empty());
    EXPECT_LT(link.recording.size(), 2 * data.size() * 101 / 100) << "short vectors must share records";
  }
}

TEST(Tls, BothSidesReplaceTheirKeysWhileDataFlows) {
  const Bytes data = noise(100);
  const auto traffic_with = [&](std::uint64_t records_per_key) {
    TlsLink link;
    EXPECT_EQ(link.shake_hands(), kConnected);
    link.card.tls->set_records_per_key(records_per_key);
    for (int round = 0; round < 10; ++round) {
      EXPECT_TRUE(link.transfer(link.card, link.host, data, 100, 100) == data);
      EXPECT_TRUE(link.transfer(link.host, link.card, data, 100, 100) == data);
    }
    return link.recording.size();
  };
  // A KeyUpdate is a record of 27 bytes, and the host answers each of the card's ten with its own.
  EXPECT_EQ(traffic_with(1) - traffic_with(TlsStream::kRecordsPerKey), 20 * 27);
}

TEST(Tls, AnAlteredOrRepeatedRecordYieldsNoDataAndFailsBothSides) {
  Bytes data = noise(1000);
  const iovec vector{data.data(), data.size()};
  for (const bool repeats : {false, true}) {
    TlsLink link;
    ASSERT_EQ(link.shake_hands(), kConnected);
    ASSERT_EQ(link.card.tls->send(std::span(&vector, 1)), 1000);
    Bytes record = link.card.take();
    Bytes received;
    if (repeats) {
      link.host.deliver(record);
      ASSERT_EQ(link.host.read_into(received, 4096), EAGAIN);
      ASSERT_TRUE(std::exchange(received, {}) == data);
    } else {
      record[500] ^= std::byte{1};
    }
    link.host.deliver(record);
    EXPECT_EQ(link.host.read_into(received, 4096), EBADMSG);
    link.card.deliver(link.host.take());
    EXPECT_EQ(link.card.read_into(received, 4096), EBADMSG);
    EXPECT_TRUE(received.empty());
  }
}

TEST(Tls, AClosedSocketEndsTheStream) {
  TlsLink link;
  ASSERT_EQ(link.shake_hands(), kConnected);
  link.card.wire.reset();
  Bytes received;
  EXPECT_EQ(link.card.read_into(received, 4096), 0);
}

}  // namespace
}  // namespace akv::nvme
