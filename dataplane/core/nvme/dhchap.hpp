// Both sides of a DH-HMAC-CHAP transaction (NVMe Base 2.0, 8.13.5), as state machines without I/O.
//
//   host: Negotiate -> controller: Challenge -> host: Reply -> controller: Success1 [-> host: Success2]
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "nvme/command.hpp"
#include "nvme/dhchap_crypto.hpp"

namespace akv::nvme::dhchap {

// Enough for any message, even with SHA-512 and ffdhe8192.
inline constexpr std::uint32_t kMaxMessageBytes = 2048;
// CDW10 of Authentication Send and Receive (6.1 and 6.2): the security protocol fields (SECP, SPSP1 and
// SPSP0) that select in-band authentication.
inline constexpr std::uint32_t kProtocolSelector = 0xE901'0100;

// Builds a command that transfers `bytes` bytes. `type` is authentication_send or authentication_receive.
[[nodiscard]] Sqe make_command(FabricsType type, std::uint32_t bytes);

// Reason code explanations of AUTH_Failure1 and AUTH_Failure2 (8.13.4.2).
enum class Failure : std::uint8_t {
  wrong_secret = 1,
  protocol_unusable = 2,
  secure_channel_mismatch = 3,
  hash_unusable = 4,
  group_unusable = 5,
  incorrect_payload = 6,
  incorrect_message = 7,
};

[[nodiscard]] std::string_view to_string(Failure failure) noexcept;

// The inputs that the host's and the controller's challenge responses have in common.
struct Transaction {
  std::string host_nqn;
  std::string subsystem_nqn;
  std::uint16_t id{0};
  Hash hash{Hash::none};
  Bytes shared_secret{};
};

class HostHandshake {
 public:
  // Unless `controller_secrets` is empty, the controller must prove that it has one of them.
  HostHandshake(Secret host_secret, std::vector<Secret> controller_secrets, std::string host_nqn,
                std::string subsystem_nqn);

  // Returns the Negotiate message, which starts the transaction.
  [[nodiscard]] Bytes negotiate() const;
  // Processes the controller's message, which may be padded. Returns the message to send, which is empty if
  // there is nothing to send.
  [[nodiscard]] Bytes receive(ByteView message);

  [[nodiscard]] bool succeeded() const noexcept { return succeeded_; }
  [[nodiscard]] std::optional<Failure> failure() const noexcept { return failure_; }

 private:
  [[nodiscard]] Bytes on_challenge(ByteView message);
  [[nodiscard]] Bytes on_success(ByteView message);

  Secret host_secret_;
  std::vector<Secret> controller_secrets_;
  Transaction transaction_;
  std::vector<Bytes> accepted_responses_;
  bool replied_{false};
  bool succeeded_{false};
  std::optional<Failure> failure_;
};

struct ControllerSecrets {
  std::vector<Secret> hosts;         // a host may use any of these secrets, which allows rotation
  std::optional<Secret> controller;  // by default, derived from the secret that the host used
};

// The controller's side of the handshake on one queue. A failure is final. After a success, the host may
// start another transaction.
class ControllerHandshake {
 public:
  // `secrets` must outlive the handshake.
  ControllerHandshake(const ControllerSecrets& secrets, std::string host_nqn, std::string subsystem_nqn);

  // Processes the data of Authentication Send.
  void receive(ByteView message);
  // Returns the data for Authentication Receive.
  [[nodiscard]] Bytes next_message();

  [[nodiscard]] bool authenticated() const noexcept { return authenticated_ && !failure_; }
  [[nodiscard]] std::optional<Failure> failure() const noexcept { return failure_; }

 private:
  enum class Awaiting : std::uint8_t { negotiate, reply, success2 };

  void on_negotiate(ByteView message);
  void on_reply(ByteView message);

  const ControllerSecrets& secrets_;
  Transaction transaction_;
  Awaiting awaiting_{Awaiting::negotiate};
  KeyExchange exchange_;
  Bytes challenge_;
  std::uint32_t sequence_{0};
  Bytes outgoing_;
  bool authenticated_{false};
  std::optional<Failure> failure_;
};

}  // namespace akv::nvme::dhchap
