#include "nvme/dhchap.hpp"

#include <algorithm>
#include <array>
#include <initializer_list>
#include <utility>

#include "base/bytes.hpp"

namespace akv::nvme::dhchap {
namespace {

// AUTH_ID in the high byte and AUTH_TYPE in the low one.
enum class Kind : std::uint16_t {
  negotiate = 0x0000,
  failure2 = 0xF000,
  failure1 = 0xF100,
  challenge = 0x0101,
  reply = 0x0201,
  success1 = 0x0301,
  success2 = 0x0401,
};

struct Header {
  Kind kind{};
  std::uint16_t reserved{0};
  std::uint16_t transaction{0};
};

struct Negotiate {
  Header header;
  std::uint8_t secure_channel{0};
  std::uint8_t protocols{1};  // descriptors that follow
};

constexpr std::uint8_t kDhchapProtocol = 1;

struct ProtocolDescriptor {
  std::uint8_t protocol{kDhchapProtocol};
  std::uint8_t reserved{0};
  std::uint8_t hash_count{0};
  std::uint8_t group_count{0};
  std::array<Hash, 30> hashes{};
  std::array<Group, 30> groups{};
};

// Followed by the challenge and the controller's public value.
struct Challenge {
  Header header;
  std::uint8_t hash_bytes{0};
  std::uint8_t reserved{0};
  Hash hash{};
  Group group{};
  std::uint16_t public_bytes{0};
  std::uint32_t sequence{0};
};

// The fixed part of three messages. Reply is followed by the host's response, challenge and public value.
// Success1 reserves `public_bytes` and `sequence`, and is followed by the controller's response. Success2
// uses only `header`.
struct Reply {
  Header header;
  std::uint8_t hash_bytes{0};
  std::uint8_t reserved1{0};
  std::uint8_t mutual{0};  // CVALID or RVALID
  std::uint8_t reserved2{0};
  std::uint16_t public_bytes{0};
  std::uint32_t sequence{0};
};

struct FailureMessage {
  Header header;
  std::uint8_t reason{1};
  Failure explanation{};
};

static_assert(sizeof(Negotiate) == 8 && sizeof(ProtocolDescriptor) == 64 && sizeof(FailureMessage) == 8);
static_assert(sizeof(Challenge) == 16 && sizeof(Reply) == 16);

// The hashes and groups that a card accepts, in order of preference. Larger groups would let an
// unauthenticated peer keep the card's thread busy with key exchanges.
constexpr std::array kControllerHashes{Hash::sha256, Hash::sha384, Hash::sha512};
constexpr std::array kControllerGroups{Group::ffdhe2048, Group::ffdhe3072, Group::ffdhe4096, Group::none};

// Exception that aborts the processing of a message. It is always caught within this file.
struct Rejection {
  Failure failure;
};

void expect(bool condition, Failure failure = Failure::incorrect_payload) {
  if (!condition) throw Rejection{failure};
}

// Removes `count` bytes from the front of `message`.
ByteView take(ByteView& message, std::size_t count) {
  expect(count <= message.size());
  return std::exchange(message, message.subspan(count)).first(count);
}

template <typename T>
T take(ByteView& message) {
  return read_wire<T>(take(message, sizeof(T)));
}

template <typename T>
T take_message(ByteView& message, Kind kind, const Transaction& transaction) {
  const auto fixed = take<T>(message);
  expect(fixed.header.kind == kind, Failure::incorrect_message);
  expect(fixed.header.transaction == transaction.id);
  return fixed;
}

std::optional<Failure> peer_failure(ByteView message, Kind kind) {
  const auto failure = take<FailureMessage>(message);
  return failure.header.kind == kind ? std::optional(failure.explanation) : std::nullopt;
}

Bytes concatenate(std::initializer_list<ByteView> parts) {
  Bytes joined;
  for (const ByteView part : parts)
    joined.insert(joined.end(), part.begin(), part.end());
  return joined;
}

Header header(Kind kind, const Transaction& transaction) {
  return {.kind = kind, .transaction = transaction.id};
}

Bytes failure_message(Kind kind, const Transaction& transaction, Failure failure) {
  return concatenate(
      {wire_bytes(FailureMessage{.header = header(kind, transaction), .explanation = failure})});
}

// Returns a random sequence number other than 0, which stands for "no challenge".
std::uint32_t random_sequence() {
  return std::max(1U, read_wire<std::uint32_t>(random_bytes(sizeof(std::uint32_t))));
}

Bytes agree(const KeyExchange& exchange, ByteView peer) {
  auto secret = exchange.shared_secret(peer);
  expect(secret.has_value());
  return std::move(*secret);
}

enum class Prover : std::uint8_t { host, controller };

// Computes the response to a challenge: R1 for the host, or R2 for the controller (8.13.5.4 and 8.13.5.5).
Bytes response(const Transaction& transaction, Prover prover, const Secret& secret, ByteView challenge,
               std::uint32_t sequence) {
  const Hash hash = transaction.hash;
  const bool is_host = prover == Prover::host;
  const std::string& own = is_host ? transaction.host_nqn : transaction.subsystem_nqn;
  const std::string& other = is_host ? transaction.subsystem_nqn : transaction.host_nqn;
  const Bytes augmented = transaction.shared_secret.empty()
                              ? concatenate({challenge})
                              : hmac(hash, digest(hash, transaction.shared_secret), challenge);
  const std::uint8_t secure_channel = 0;
  const std::string names = (is_host ? "HostHost" : "Controller") + own + '\0' + other;
  return hmac(hash, secret.key_for(own),
              concatenate({augmented, wire_bytes(sequence), wire_bytes(transaction.id),
                           wire_bytes(secure_channel), as_byte_span(names)}));
}

template <typename T, std::size_t N>
T choose(const std::array<T, N>& preferred, const std::array<T, 30>& offered, std::size_t count,
         Failure none_usable) {
  expect(count <= offered.size());
  const auto chosen = std::ranges::find_first_of(preferred, std::span(offered).first(count));
  expect(chosen != preferred.end(), none_usable);
  return *chosen;
}

ProtocolDescriptor find_protocol(ByteView descriptors, std::size_t count) {
  for (std::size_t i = 0; i < count; ++i) {
    const auto descriptor = take<ProtocolDescriptor>(descriptors);
    if (descriptor.protocol == kDhchapProtocol) return descriptor;
  }
  throw Rejection{Failure::protocol_unusable};
}

}  // namespace

Sqe make_command(FabricsType type, std::uint32_t bytes) {
  return {.opcode = kFabricsOpcode,
          .nsid = static_cast<std::uint32_t>(type),
          .cdw10 = kProtocolSelector,
          .cdw11 = bytes};
}

std::string_view to_string(Failure failure) noexcept {
  switch (failure) {
    case Failure::wrong_secret:
      return "the secrets of host and card differ";
    case Failure::protocol_unusable:
      return "no common authentication protocol";
    case Failure::secure_channel_mismatch:
      return "one side requires TLS";
    case Failure::hash_unusable:
      return "no common hash function";
    case Failure::group_unusable:
      return "no common Diffie-Hellman group";
    case Failure::incorrect_payload:
      return "malformed message";
    case Failure::incorrect_message:
      return "message out of order";
  }
  return "unknown reason";
}

HostHandshake::HostHandshake(Secret host_secret, std::vector<Secret> controller_secrets, std::string host_nqn,
                             std::string subsystem_nqn)
    : host_secret_(std::move(host_secret)),
      controller_secrets_(std::move(controller_secrets)),
      // The host runs only one transaction per queue, so a constant identifier is unique.
      transaction_{.host_nqn = std::move(host_nqn), .subsystem_nqn = std::move(subsystem_nqn), .id = 1} {}

Bytes HostHandshake::negotiate() const {
  const ProtocolDescriptor offer{.hash_count = 3,
                                 .group_count = 6,
                                 .hashes = {Hash::sha256, Hash::sha384, Hash::sha512},
                                 .groups = {Group::ffdhe2048, Group::ffdhe3072, Group::ffdhe4096,
                                            Group::ffdhe6144, Group::ffdhe8192, Group::none}};
  return concatenate(
      {wire_bytes(Negotiate{.header = header(Kind::negotiate, transaction_)}), wire_bytes(offer)});
}

Bytes HostHandshake::receive(ByteView message) {
  if (failure_ || succeeded_) return {};
  try {
    failure_ = peer_failure(message, Kind::failure1);
    if (failure_) return {};
    return std::exchange(replied_, true) ? on_success(message) : on_challenge(message);
  } catch (const Rejection& rejection) {
    failure_ = rejection.failure;
    return failure_message(Kind::failure2, transaction_, *failure_);
  }
}

Bytes HostHandshake::on_challenge(ByteView message) {
  const auto fixed = take_message<Challenge>(message, Kind::challenge, transaction_);
  expect(digest_bytes(fixed.hash) != 0, Failure::hash_unusable);
  expect(fixed.group <= Group::ffdhe8192, Failure::group_unusable);
  expect(fixed.hash_bytes == digest_bytes(fixed.hash));
  const ByteView challenge = take(message, fixed.hash_bytes);
  const ByteView peer = take(message, fixed.public_bytes);
  const KeyExchange exchange(fixed.group);
  transaction_.hash = fixed.hash;
  transaction_.shared_secret = agree(exchange, peer);

  Reply reply{.header = header(Kind::reply, transaction_),
              .hash_bytes = fixed.hash_bytes,
              .public_bytes = fixed.public_bytes};
  Bytes own_challenge(fixed.hash_bytes);
  if (!controller_secrets_.empty()) {
    reply.mutual = 1;
    reply.sequence = random_sequence();
    own_challenge = random_bytes(fixed.hash_bytes);
    for (const Secret& secret : controller_secrets_) {
      accepted_responses_.push_back(
          response(transaction_, Prover::controller, secret, own_challenge, reply.sequence));
    }
  }
  return concatenate({wire_bytes(reply),
                      response(transaction_, Prover::host, host_secret_, challenge, fixed.sequence),
                      own_challenge, exchange.public_value()});
}

Bytes HostHandshake::on_success(ByteView message) {
  const auto fixed = take_message<Reply>(message, Kind::success1, transaction_);
  if (controller_secrets_.empty()) {
    succeeded_ = true;
    return {};
  }
  expect(fixed.mutual == 1, Failure::wrong_secret);
  const ByteView proof = take(message, fixed.hash_bytes);
  const auto matches = [&](const Bytes& accepted) { return equal_in_constant_time(proof, accepted); };
  expect(std::ranges::any_of(accepted_responses_, matches), Failure::wrong_secret);
  succeeded_ = true;
  return concatenate({wire_bytes(Reply{.header = header(Kind::success2, transaction_)})});
}

ControllerHandshake::ControllerHandshake(const ControllerSecrets& secrets, std::string host_nqn,
                                         std::string subsystem_nqn)
    : secrets_(secrets),
      transaction_{.host_nqn = std::move(host_nqn), .subsystem_nqn = std::move(subsystem_nqn)} {}

void ControllerHandshake::receive(ByteView message) {
  if (failure_) return;
  try {
    failure_ = peer_failure(message, Kind::failure2);
    if (failure_) return;
    expect(outgoing_.empty(), Failure::incorrect_message);
    if (awaiting_ == Awaiting::negotiate) return on_negotiate(message);
    if (awaiting_ == Awaiting::reply) return on_reply(message);
    take_message<Reply>(message, Kind::success2, transaction_);
    awaiting_ = Awaiting::negotiate;
    authenticated_ = true;
  } catch (const Rejection& rejection) {
    failure_ = rejection.failure;
  }
}

Bytes ControllerHandshake::next_message() {
  if (!failure_ && outgoing_.empty()) failure_ = Failure::incorrect_message;
  return failure_ ? failure_message(Kind::failure1, transaction_, *failure_) : std::exchange(outgoing_, {});
}

void ControllerHandshake::on_negotiate(ByteView message) {
  const auto fixed = take<Negotiate>(message);
  transaction_.id = fixed.header.transaction;
  expect(fixed.header.kind == Kind::negotiate, Failure::incorrect_message);
  expect(fixed.secure_channel == 0, Failure::secure_channel_mismatch);
  const ProtocolDescriptor offer = find_protocol(message, fixed.protocols);
  transaction_.hash = choose(kControllerHashes, offer.hashes, offer.hash_count, Failure::hash_unusable);
  const Group group = choose(kControllerGroups, offer.groups, offer.group_count, Failure::group_unusable);

  exchange_ = KeyExchange(group);
  challenge_ = random_bytes(digest_bytes(transaction_.hash));
  sequence_ = random_sequence();
  const Bytes public_value = exchange_.public_value();
  const Challenge challenge{.header = header(Kind::challenge, transaction_),
                            .hash_bytes = static_cast<std::uint8_t>(challenge_.size()),
                            .hash = transaction_.hash,
                            .group = group,
                            .public_bytes = static_cast<std::uint16_t>(public_value.size()),
                            .sequence = sequence_};
  outgoing_ = concatenate({wire_bytes(challenge), challenge_, public_value});
  awaiting_ = Awaiting::reply;
}

void ControllerHandshake::on_reply(ByteView message) {
  const auto fixed = take_message<Reply>(message, Kind::reply, transaction_);
  expect(fixed.hash_bytes == challenge_.size() && fixed.mutual <= 1);
  const ByteView host_response = take(message, fixed.hash_bytes);
  const ByteView host_challenge = take(message, fixed.hash_bytes);
  transaction_.shared_secret = agree(exchange_, take(message, fixed.public_bytes));
  const auto matches = [&](const Secret& secret) {
    return equal_in_constant_time(host_response,
                                  response(transaction_, Prover::host, secret, challenge_, sequence_));
  };
  const auto host_secret = std::ranges::find_if(secrets_.hosts, matches);
  expect(host_secret != secrets_.hosts.end(), Failure::wrong_secret);

  Bytes own_response;
  if (fixed.mutual == 1) {
    expect(!std::ranges::equal(host_challenge, challenge_), Failure::wrong_secret);
    const Secret own_secret = secrets_.controller.value_or(host_secret->derive_controller_secret());
    own_response = response(transaction_, Prover::controller, own_secret, host_challenge, fixed.sequence);
    awaiting_ = Awaiting::success2;
  } else {
    awaiting_ = Awaiting::negotiate;
    authenticated_ = true;
  }
  const Reply success{
      .header = header(Kind::success1, transaction_), .hash_bytes = fixed.hash_bytes, .mutual = fixed.mutual};
  outgoing_ = concatenate({wire_bytes(success), own_response});
}

}  // namespace akv::nvme::dhchap
