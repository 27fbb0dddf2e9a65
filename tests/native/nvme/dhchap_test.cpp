#include "nvme/dhchap.hpp"

#include <gtest/gtest.h>

#include <algorithm>
#include <functional>
#include <stdexcept>

namespace akv::nvme::dhchap {
namespace {

Secret secret_of(int fill, Hash transform = Hash::none, std::size_t bytes = 32) {
  return Secret(Bytes(bytes, static_cast<std::byte>(fill)), transform);
}

struct Verdicts {
  bool host;
  bool controller;
  bool operator==(const Verdicts&) const = default;
};
constexpr Verdicts kBothAccept{true, true};
constexpr Verdicts kBothRefuse{false, false};

enum MessageNumber : std::uint8_t { kNegotiate, kChallenge, kReply, kSuccess1, kSuccess2 };
using Wiretap = std::function<void(int, Bytes&)>;

Verdicts run_handshake(
    const Secret& own, const std::vector<Secret>& expected, const ControllerSecrets& card,
    const Wiretap& tap = [](int, Bytes&) {}) {
  HostHandshake host(own, expected, "nqn.host", "nqn.card");
  ControllerHandshake controller(card, "nqn.host", "nqn.card");
  int number = 0;
  for (Bytes message = host.negotiate(); !message.empty(); message = host.receive(message)) {
    tap(number++, message);
    controller.receive(message);
    if (host.succeeded() || host.failure()) break;
    message = controller.next_message();
    tap(number++, message);
  }
  return {host.succeeded(), controller.authenticated()};
}

Verdicts run_mutual(const Wiretap& tap) {
  return run_handshake(secret_of(1), {secret_of(2)}, {{secret_of(1)}, secret_of(2)}, tap);
}

TEST(Dhchap, SecretsRoundTripAndEveryTypoIsRefused) {
  for (const std::size_t bytes : {32U, 48U, 64U}) {
    const std::string text = secret_of(7, Hash::sha384, bytes).text();
    EXPECT_EQ(Secret::parse(text).text(), text);
    for (std::size_t i = 0; i < text.size(); ++i) {
      EXPECT_THROW(static_cast<void>(Secret::parse(text.substr(0, i))), std::invalid_argument) << i;
      EXPECT_THROW(
          static_cast<void>(Secret::parse(std::string(text).replace(i, 1, text[i] == 'z' ? "y" : "z"))),
          std::invalid_argument)
          << i;
    }
  }
}

TEST(Dhchap, OnlyMatchingSecretsSucceed) {
  const Secret hashed = secret_of(3, Hash::sha512, 64);
  const ControllerSecrets card{{secret_of(1), hashed}, secret_of(2)};
  EXPECT_EQ(run_handshake(secret_of(1), {}, card), kBothAccept);
  EXPECT_EQ(run_handshake(hashed, {secret_of(2)}, card), kBothAccept);
  EXPECT_EQ(run_handshake(secret_of(2), {}, card), kBothRefuse);
  EXPECT_EQ(run_handshake(secret_of(1, Hash::sha256), {}, card), kBothRefuse);
  EXPECT_EQ(run_handshake(secret_of(1), {secret_of(9)}, card), kBothRefuse);
  EXPECT_EQ(run_handshake(secret_of(1), {secret_of(2)}, {{secret_of(1)}, std::nullopt}), kBothRefuse);
  EXPECT_EQ(run_handshake(hashed, {secret_of(9), secret_of(2)}, card), kBothAccept);
}

TEST(Dhchap, ACardProvesTheSecretDerivedFromTheHostsOwn) {
  const Secret old_secret = secret_of(1);
  const Secret new_secret = secret_of(3, Hash::sha512, 64);
  const ControllerSecrets card{{old_secret, new_secret}, std::nullopt};
  EXPECT_EQ(run_handshake(old_secret, {old_secret.derive_controller_secret()}, card), kBothAccept);
  EXPECT_EQ(run_handshake(new_secret, {new_secret.derive_controller_secret()}, card), kBothAccept);
  EXPECT_EQ(run_handshake(new_secret, {old_secret.derive_controller_secret()}, card), kBothRefuse);
  EXPECT_EQ(run_handshake(old_secret, {old_secret}, card), kBothRefuse);
  EXPECT_EQ(run_handshake(old_secret, {}, card), kBothAccept);
}

TEST(Dhchap, NegotiatesEachSupportedHashAndGroup) {
  for (int hash = 0; hash <= 4; ++hash) {
    for (int group = 0; group <= 4; ++group) {
      const Verdicts verdicts = run_mutual([&](int number, Bytes& message) {
        if (number != kNegotiate) return;
        std::fill_n(message.begin() + 12, 30, static_cast<std::byte>(hash));
        std::fill_n(message.begin() + 42, 30, static_cast<std::byte>(group));
      });
      EXPECT_EQ(verdicts, hash >= 1 && hash <= 3 && group <= 3 ? kBothAccept : kBothRefuse) << hash << group;
    }
  }
}

TEST(Dhchap, ReplayedModifiedAndTruncatedMessagesFail) {
  std::vector<Bytes> recorded;
  ASSERT_EQ(run_mutual([&](int, Bytes& message) { recorded.push_back(message); }), kBothAccept);
  const std::vector<Wiretap> attacks{
      [&](int number, Bytes& message) { message = recorded[static_cast<std::size_t>(number)]; },
      [&](int, Bytes& message) { message = recorded[kSuccess2]; },
      [](int, Bytes& message) { message[16] ^= std::byte{1}; },
      [](int, Bytes& message) { message.back() ^= std::byte{1}; },
      [](int, Bytes& message) { message[8] = std::byte{0}; },  // no hash, or no mutual authentication
      [](int, Bytes& message) { message.pop_back(); }};
  for (const Wiretap& attack : attacks) {
    for (const int victim : {kChallenge, kReply, kSuccess1}) {
      EXPECT_EQ(run_mutual([&](int number, Bytes& message) {
                  if (number == victim) attack(number, message);
                }),
                kBothRefuse)
          << victim;
    }
  }
}

TEST(Dhchap, DegeneratePublicValuesAreRefused) {
  const KeyExchange exchange(Group::ffdhe2048);
  Bytes one(256);
  one.back() = std::byte{1};
  for (const Bytes& value : {Bytes{}, Bytes(256), one, Bytes(256, std::byte{0xFF}), Bytes(255, std::byte{5})})
    EXPECT_FALSE(exchange.shared_secret(value));
}

}  // namespace
}  // namespace akv::nvme::dhchap
