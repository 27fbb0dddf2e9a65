// Request decoding, authentication and framing, without sockets.
#include <gtest/gtest.h>

#include <random>

#include "gateway/harness.hpp"
#include "gateway/protocol/frame_reader.hpp"
#include "gateway/protocol/handshake.hpp"
#include "gateway/protocol/requests.hpp"
#include "vectors.hpp"

namespace akv::gateway::test {
namespace {

using akv::test::array_from_hex;

TEST(GatewayWire, DecodesHello) {
  const auto hello = wire::decode_hello(hello_body(12345, "modèle"));
  EXPECT_EQ(hello.version_min, wire::kVersion);
  EXPECT_EQ(hello.features, wire::kFeatureArena);
  EXPECT_EQ(hello.arena_bytes, 12345U);
  EXPECT_EQ(hello.namespace_name, "modèle");
  EXPECT_TRUE(hello.mac_is_zero());
}

TEST(GatewayWire, RejectsTruncatedHello) {
  const Bytes body = hello_body(1, "default");
  for (std::size_t size = 0; size < body.size(); ++size) {
    EXPECT_THROW(static_cast<void>(wire::decode_hello(std::span(body).first(size))), wire::BadBody);
  }
}

TEST(GatewayWire, RejectsInvalidNamespace) {
  using namespace std::string_view_literals;
  const std::string longest(128, 'n');
  EXPECT_NO_THROW(static_cast<void>(wire::decode_hello(hello_body(0, longest))));
  EXPECT_NO_THROW(static_cast<void>(wire::decode_hello(hello_body(0, "\xF0\x9F\x98\x80"))));
  for (const auto bad : {""sv, "a\0b"sv, "\xFF"sv, "\xC3"sv, "\xC0\xAF"sv, "\xE0\x80\x80"sv, "\xED\xA0\x80"sv,
                         "\xF4\x90\x80\x80"sv, "\x80"sv}) {
    EXPECT_THROW(static_cast<void>(wire::decode_hello(hello_body(0, bad))), wire::BadBody);
  }
  EXPECT_THROW(static_cast<void>(wire::decode_hello(hello_body(0, longest + "n"))), wire::BadBody);
}

TEST(GatewayHandshake, MacsMatchVectors) {
  const auto vectors = akv::test::read_vectors("protocol.json");
  ASSERT_FALSE(vectors["macs"].empty());
  for (const auto& row : vectors["macs"]) {
    const auto mac =
        session_mac(row["label"].get<std::string>(), array_from_hex<kv::Secret>(row["secret"]),
                    array_from_hex<wire::Nonce>(row["client_nonce"]),
                    array_from_hex<wire::Nonce>(row["server_nonce"]), row["namespace"].get<std::string>());
    EXPECT_EQ(mac, array_from_hex<wire::Mac>(row["mac"]));
  }
}

class GatewayHandshakeSecrets : public testing::Test {
 protected:
  wire::Hello hello(std::string name = "team") {
    wire::Hello message{
        .version_min = wire::kVersion, .version_max = wire::kVersion, .namespace_name = std::move(name)};
    message.client_nonce.fill(std::byte{3});
    return message;
  }
  void sign(wire::Hello& message, const kv::Secret& key) {
    message.mac = session_mac(kClientLabel, key, message.client_nonce, nonce, message.namespace_name);
  }
  wire::Nonce nonce{std::byte{9}};
  kv::Secret secret{std::byte{5}};
  Secrets secrets{{"team", secret}, {"other", {}}};
  Handshake handshake{secrets, [this] { return nonce; }};
};

TEST_F(GatewayHandshakeSecrets, RefusesOnlyNewerReleasesAndUnknownVersions) {
  const auto is_refused = [&](int oldest, int newest, int release) {
    auto request = hello();
    request.version_min = static_cast<std::uint16_t>(oldest);
    request.version_max = static_cast<std::uint16_t>(newest);
    request.release = {static_cast<std::uint16_t>(release)};
    return Handshake(secrets).receive(request).status == wire::FrameStatus::unsupported;
  };
  const int own = Release::own().code;
  EXPECT_FALSE(is_refused(wire::kOldestVersion, wire::kOldestVersion, Release::parse("0.1.0").code));
  EXPECT_FALSE(is_refused(wire::kVersion, wire::kVersion + 1, own));
  EXPECT_FALSE(is_refused(wire::kVersion, wire::kVersion, 0));
  EXPECT_TRUE(is_refused(wire::kVersion, wire::kVersion, own + 1));
  EXPECT_TRUE(is_refused(wire::kVersion + 1, wire::kVersion + 2, 0));
  EXPECT_TRUE(is_refused(1, wire::kOldestVersion - 1, 0));
}

TEST_F(GatewayHandshakeSecrets, AcceptsValidMac) {
  auto request = hello();
  auto outcome = handshake.receive(request);
  EXPECT_EQ(outcome.status, wire::FrameStatus::auth_required);
  EXPECT_EQ(outcome.server_nonce, nonce);
  sign(request, secret);
  outcome = handshake.receive(request);
  EXPECT_EQ(outcome.status, wire::FrameStatus::ok);
  EXPECT_EQ(outcome.secret, secret);
  EXPECT_EQ(outcome.server_mac,
            session_mac(kServerLabel, secret, request.client_nonce, nonce, request.namespace_name));
}

TEST_F(GatewayHandshakeSecrets, RejectsWrongSecretNonceOrNamespace) {
  auto request = hello();
  static_cast<void>(handshake.receive(request));
  sign(request, kv::Secret{});
  EXPECT_EQ(handshake.receive(request).status, wire::FrameStatus::auth_failed);
  sign(request, secret);
  request.client_nonce[0] = {};
  EXPECT_EQ(handshake.receive(request).status, wire::FrameStatus::auth_failed);
  auto other = hello("other");
  sign(other, secret);
  EXPECT_EQ(handshake.receive(other).status, wire::FrameStatus::auth_failed);
  EXPECT_EQ(handshake.receive(hello("stranger")).status, wire::FrameStatus::auth_failed);
}

TEST_F(GatewayHandshakeSecrets, RejectsMacBeforeChallenge) {
  auto request = hello();
  sign(request, secret);
  EXPECT_EQ(handshake.receive(request).status, wire::FrameStatus::auth_failed);
}

std::vector<Frame> read_in_pieces(FrameReader& reader, std::span<const std::byte> stream,
                                  std::size_t max_piece, std::vector<Bytes>& bodies) {
  std::mt19937 random(11);
  std::vector<Frame> frames;
  while (!stream.empty()) {
    const auto buffer = reader.buffer();
    const std::size_t count = std::min({1 + random() % max_piece, stream.size(), buffer.size()});
    std::copy_n(stream.begin(), count, buffer.begin());
    stream = stream.subspan(count);
    reader.received(count);
    while (auto next = reader.next()) {
      bodies.emplace_back(next->body.begin(), next->body.end());
      frames.push_back(std::move(*next));
    }
  }
  return frames;
}

TEST(GatewayReader, ReassemblesFragmentedFrames) {
  std::vector<Bytes> bodies;
  Bytes stream;
  for (unsigned i = 0; i < 40; ++i) {
    bodies.push_back(payload_of(i % 7 == 3 ? 100'000 + i : i * 37, i));
    append(stream, frame(wire::Opcode::put, bodies.back(), i, i));
  }
  for (const std::size_t max_piece : {1U, 31U, 4096U, 1U << 20U}) {
    const auto budget = arena::Budget::make(1U << 20U);
    FrameReader reader(budget);
    reader.set_max_body(1U << 20U);
    std::vector<Bytes> received;
    {
      const auto frames = read_in_pieces(reader, stream, max_piece, received);
      ASSERT_EQ(frames.size(), bodies.size());
      for (unsigned i = 0; i < frames.size(); ++i)
        EXPECT_EQ(frames[i].header.request_id, i);
    }
    EXPECT_EQ(received, bodies);
    EXPECT_FALSE(reader.in_frame());
    EXPECT_EQ(budget->used(), 0U);
  }
}

TEST(GatewayReader, SkipsFrameWhenOutOfMemory) {
  FrameReader reader(arena::Budget::make(1000));
  reader.set_max_body(1U << 20U);
  Bytes stream = frame(wire::Opcode::put, Bytes(500'000), 1, 1);
  append(stream, frame(wire::Opcode::get, Bytes(10), 1, 2));
  std::vector<Bytes> bodies;
  const auto frames = read_in_pieces(reader, stream, 70'000, bodies);
  ASSERT_EQ(frames.size(), 2U);
  EXPECT_TRUE(frames[0].dropped);
  EXPECT_FALSE(frames[1].dropped);
  EXPECT_EQ(bodies[1].size(), 10U);
}

TEST(GatewayReader, RejectsInvalidHeader) {
  const auto error_after_patch = [](std::size_t position, std::byte value) {
    FrameReader reader(arena::Budget::make(1U << 20U));
    Bytes bytes = frame(wire::Opcode::stats, {}, 0, 77);
    bytes[position] = value;
    std::copy(bytes.begin(), bytes.end(), reader.buffer().begin());
    reader.received(bytes.size());
    try {
      static_cast<void>(reader.next());
    } catch (const BadStream& bad) {
      return bad.text;
    }
    return std::string();
  };
  EXPECT_NE(error_after_patch(0, std::byte{0}).find("magic"), std::string::npos);
  EXPECT_NE(error_after_patch(6, std::byte{1}).find("above the limit of 4096"), std::string::npos);
  EXPECT_NE(error_after_patch(9, std::byte{0x80}).find("not a request"), std::string::npos);
  EXPECT_EQ(error_after_patch(24, std::byte{1}), "");
}

TEST(GatewayReader, OversizedFrameAllocatesNothing) {
  const auto budget = arena::Budget::make(64U << 20U);
  FrameReader reader(budget);
  reader.set_max_body(32U << 20U);
  Bytes header = frame(wire::Opcode::put, {}, 1, 1);
  store_le(header.data() + 4, std::uint32_t{0xFFFFFFFF});
  std::copy(header.begin(), header.end(), reader.buffer().begin());
  reader.received(header.size());
  EXPECT_THROW(static_cast<void>(reader.next()), BadStream);
  EXPECT_EQ(budget->used(), 0U);
}

TEST(GatewayRequests, RandomBodiesAreDecodedOrRejected) {
  std::mt19937 random(3);
  const Limits limits;
  for (int round = 0; round < 20'000; ++round) {
    const auto opcode = static_cast<wire::Opcode>(1 + random() % 10);
    Bytes body = payload_of(random() % 300, static_cast<unsigned>(round));
    for (std::size_t position = 44; position + 4 <= body.size() && random() % 2 == 0; position += 48)
      store_le(body.data() + position, random() % 2 == 0 ? 0U : 0xFFFFU);
    Frame message{.header = {.opcode = static_cast<std::uint16_t>(opcode),
                             .status = static_cast<std::uint16_t>(random() % 3 == 0),
                             .count = static_cast<std::uint32_t>(random() % 8),
                             .prefix_count = static_cast<std::uint32_t>(random() % 2)},
                  .body = body,
                  .owner = nullptr};
    const auto attempt = [&](auto decode) {
      try {
        static_cast<void>(decode(message));
      } catch (const wire::BadBody& bad) {
        EXPECT_FALSE(bad.text.empty());
      }
    };
    attempt([](const Frame& f) { return wire::decode_hello(f.body); });
    attempt([&](const Frame& f) { return decode_transfers(f, limits, round % 2 == 0); });
    attempt([](const Frame& f) { return decode_register(f); });
    attempt([](const Frame& f) { return decode_report(f); });
    attempt([](const Frame& f) { return decode_keys(f); });
  }
}

}  // namespace
}  // namespace akv::gateway::test
