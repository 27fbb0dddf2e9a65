// Fuzzes the secret parser and both sides of DH-HMAC-CHAP. A peer without the secret must never succeed.
#include <stdexcept>

#include "input.hpp"
#include "nvme/dhchap.hpp"

namespace {

using namespace akv::nvme::dhchap;
using akv::fuzz::check;

void parse_secret(std::string_view text) {
  try {
    check(Secret::parse(text).text() == text, "a secret has one representation");
  } catch (const std::invalid_argument&) {
    return;
  }
}

// Edits a well-formed message, which reaches far deeper than arbitrary bytes.
Bytes mutated(Bytes message, akv::fuzz::Input& input) {
  if (const auto size = input.number<std::uint16_t>(); size != 0) message.resize(size % kMaxMessageBytes);
  for (auto edits = input.number<std::uint8_t>() % 8; edits > 0 && !message.empty(); --edits) {
    const std::size_t offset = input.number<std::uint8_t>() % message.size();
    message[offset] = std::byte{input.number<std::uint8_t>()};
  }
  return message;
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  parse_secret({reinterpret_cast<const char*>(data), size});

  akv::fuzz::Input input(data, size);
  const Secret right(Bytes(32, std::byte{1}));
  const Secret wrong(Bytes(32, std::byte{2}));
  const auto knowledge = input.number<std::uint8_t>();
  const bool host_knows = (knowledge & 1U) != 0;
  const bool card_knows = (knowledge & 2U) != 0;
  const ControllerSecrets secrets{{right}, card_knows ? right : wrong};
  HostHandshake host(host_knows ? right : wrong, {right}, "nqn.host", "nqn.card");
  ControllerHandshake controller(secrets, "nqn.host", "nqn.card");
  Bytes message = host.negotiate();
  for (int round = 0; round < 3; ++round) {
    controller.receive(mutated(message, input));
    check(host_knows || !controller.authenticated(), "only a host with the secret is accepted");
    message = host.receive(mutated(controller.next_message(), input));
    check(card_knows || !host.succeeded(), "only a card with the secret is accepted");
  }
  return 0;
}
